package evenkeel

import (
	"math"
	"math/rand/v2"
	"sync"

	v1 "evenkeel/v1"
)

// requestIDs makes retried writes apply at most once. A client id has one write in flight, so there are as many as
// there have been concurrent writes. A sync.Pool would drop ids, and brokers remember each one.
type requestIDs struct {
	mu   sync.Mutex
	idle []*v1.RequestId
}

// borrow returns the id for one write and all its retries.
func (r *requestIDs) borrow() *v1.RequestId {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.idle) == 0 {
		return &v1.RequestId{ClientId: rand.Uint64N(math.MaxUint64) + 1, Sequence: 1}
	}
	last := r.idle[len(r.idle)-1]
	r.idle = r.idle[:len(r.idle)-1]
	// A stream may still be encoding the old message.
	return &v1.RequestId{ClientId: last.ClientId, Sequence: last.Sequence + 1}
}

// giveBack takes an id whose write will not be sent again.
func (r *requestIDs) giveBack(id *v1.RequestId) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.idle = append(r.idle, id)
}
