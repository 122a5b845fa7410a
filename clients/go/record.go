package evenkeel

import (
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"strconv"
	"strings"
	"time"

	v1 "evenkeel/v1"
	v2 "evenkeel/v2"
)

// A Record is a key with its value. Keys may have any bytes.
type Record struct {
	Key   string
	Value []byte
	// Version counts the key's writes since its last delete.
	Version  uint64
	Revision Revision
	// Partition and Position say where the last write is in the cluster's logs.
	Partition int
	Position  uint64
	// TTL is 0 for a permanent record. ExpiresIn is about how much of it was left when the record was read.
	TTL, ExpiresIn time.Duration
}

func recordOf(r *v2.Record) Record {
	return Record{
		Key:       string(r.GetKey()),
		Value:     r.GetValue(),
		Version:   r.GetVersion(),
		Revision:  revisionOf(r.GetRevision()),
		Partition: int(r.GetPartitionId()),
		Position:  r.GetPosition(),
		TTL:       time.Duration(r.GetTtlMs()) * time.Millisecond,
		ExpiresIn: time.Duration(r.GetExpiresInMs()) * time.Millisecond,
	}
}

// A Revision names one write of a record. Unlike a version, it never repeats for a key, even in a restored cluster.
// The zero Revision is an invalid condition: use [IfAbsent] for a missing record.
type Revision struct {
	Cluster  [16]byte
	Position uint64
}

// ParseRevision reads the text of [Revision.String].
func ParseRevision(text string) (Revision, error) {
	before, after, _ := strings.Cut(text, "-")
	cluster, badCluster := hex.DecodeString(before)
	position, badPosition := strconv.ParseUint(after, 10, 64)
	if badCluster != nil || badPosition != nil || len(cluster) != len(Revision{}.Cluster) {
		return Revision{}, invalidf("BAD_PRECONDITION", "%q is not a revision: pass the one that a record has", text)
	}
	return Revision{[16]byte(cluster), position}, nil
}

// String returns the same text as the CLI and the HTTP API.
func (r Revision) String() string { return fmt.Sprintf("%x-%d", r.Cluster, r.Position) }

func revisionOf(m *v1.Revision) Revision {
	r := Revision{Position: m.GetPosition()}
	binary.BigEndian.PutUint64(r.Cluster[:8], m.GetClusterHigh())
	binary.BigEndian.PutUint64(r.Cluster[8:], m.GetClusterLow())
	return r
}

func (r Revision) message() *v1.Revision {
	return &v1.Revision{
		ClusterHigh: binary.BigEndian.Uint64(r.Cluster[:8]),
		ClusterLow:  binary.BigEndian.Uint64(r.Cluster[8:]),
		Position:    r.Position,
	}
}

// A Result is the result of one operation.
type Result struct {
	Partition int
	Position  uint64
	// Existed reports whether there was a record before.
	Existed bool
	// Version is 0 if there is no record afterwards.
	Version uint64
	// Revision is zero unless the operation wrote the record.
	Revision Revision
	// Token is greater than the key's earlier tokens. It is 0 unless the write has a TTL.
	Token uint64
	// Sum is the result of an increment.
	Sum int64
	// Record is what [OpGet] has found, if anything.
	Record *Record
}

// A Page is a part of a list, in key order.
type Page struct {
	Records []Record
	// Next is the token of the next page, or empty on the last.
	Next []byte
	// Cursor is where a watch misses no change since the first page. A stale list of several pages has none.
	Cursor Cursor
}

// A Colocation says that keys share a partition if they agree in Prefix, and in so many further parts between slashes.
type Colocation struct {
	Prefix   string
	Segments int
}
