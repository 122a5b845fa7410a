package evenkeel

import (
	"context"
	"fmt"
	"maps"
	"strconv"
	"strings"
	"sync"

	v1 "evenkeel/v1"
)

// A Fence names one grant of a pool's shard. A partition refuses writes with it once it has seen a higher token.
type Fence struct {
	Pool  string
	Shard uint32
	Token uint64
}

// ParseFence reads the text of [Fence.String].
func ParseFence(text string) (Fence, error) {
	if parts := strings.Split(text, "/"); len(parts) == 3 && parts[0] != "" {
		shard, badShard := strconv.ParseUint(parts[1], 10, 32)
		token, badToken := strconv.ParseUint(parts[2], 10, 64)
		if badShard == nil && badToken == nil {
			return Fence{parts[0], uint32(shard), token}, nil
		}
	}
	return Fence{}, invalidf("BAD_FENCE", "%q is not a fence: write POOL/SHARD/TOKEN", text)
}

// String returns POOL/SHARD/TOKEN, as in EVENKEEL_FENCE.
func (f Fence) String() string { return fmt.Sprintf("%s/%d/%d", f.Pool, f.Shard, f.Token) }

func (f Fence) message() *v1.Fence {
	if f == (Fence{}) {
		return nil
	}
	return &v1.Fence{Pool: f.Pool, Shard: f.Shard, Token: f.Token}
}

// raisedFences remembers the partitions that refuse a grant's earlier owners.
type raisedFences struct {
	mu  sync.Mutex
	set partitionSet
}

// A partitionSet's map is never changed, only replaced.
type partitionSet struct {
	all  bool
	some map[int]bool
}

func (r *raisedFences) snapshot() partitionSet {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.set
}

// raiseFence raises the fence in these partitions, or else in all.
func (s *Store) raiseFence(ctx context.Context, partitions ...int) error {
	request := &v1.RaiseFenceRequest{Fence: s.fence}
	some := map[int]bool{}
	for _, partition := range partitions {
		request.PartitionIds = append(request.PartitionIds, uint32(partition))
		some[partition] = true
	}
	if err := s.cluster.invoke(ctx, &call{method: v1.Pools_RaiseFence_FullMethodName}, request, new(v1.RaiseFenceResponse)); err != nil {
		return err
	}
	s.raised.mu.Lock()
	defer s.raised.mu.Unlock()
	maps.Copy(some, s.raised.set.some)
	s.raised.set = partitionSet{s.raised.set.all || len(partitions) == 0, some}
	return nil
}

// read makes a read of one partition. A grant's read counts only if the fence was raised there before it.
func (s *Store) read(ctx context.Context, read func() (partition int, err error)) error {
	if s.raised == nil {
		_, err := read()
		return err
	}
	raised := s.raised.snapshot()
	partition, err := read()
	if err != nil || raised.all || raised.some[partition] {
		return err
	}
	if err := s.raiseFence(ctx, partition); err != nil {
		return err
	}
	_, err = read()
	return err
}
