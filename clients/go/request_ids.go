package evenkeel

import (
	"crypto/rand"
	"encoding/binary"
	"sync"

	v1 "evenkeel/v1"
)

// requestIDs makes retried writes apply at most once. A client id has one write in flight, so there are as many as
// there have been concurrent writes. A sync.Pool would drop ids, and brokers remember each one.
type requestIDs struct {
	mu   sync.Mutex
	idle []*v1.RequestId
}

// borrow returns the id for one write and all its retries. A fresh one has a client id that no copy of this process
// has. It takes the place of an idle one, so that their number does not grow.
func (r *requestIDs) borrow(fresh bool) *v1.RequestId {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.idle) > 0 {
		last := r.idle[len(r.idle)-1]
		if r.idle = r.idle[:len(r.idle)-1]; !fresh {
			// A stream may still be encoding the old message.
			return &v1.RequestId{ClientId: last.ClientId, Sequence: last.Sequence + 1}
		}
	}
	// Processes that were restored from one snapshot would draw the same numbers from math/rand.
	var id [8]byte
	rand.Read(id[:])
	return &v1.RequestId{ClientId: binary.BigEndian.Uint64(id[:]) | 1, Sequence: 1}
}

// giveBack takes an id whose write will not be sent again.
func (r *requestIDs) giveBack(id *v1.RequestId) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.idle = append(r.idle, id)
}
