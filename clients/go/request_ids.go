package evenkeel

import (
	"container/list"
	"crypto/rand"
	"encoding/binary"
	"slices"
	"sync"

	v1 "evenkeel/v1"
)

// The client remembers so many keys of abandoned writes, and then forgets the oldest write.
const abandonedKeysMax = 16_384

// requestIDs makes retried writes apply at most once, and abandoned ones never after a later write of their key.
//
// A client id has one write in flight, so there are as many as there have been concurrent writes. A sync.Pool would drop
// ids, and brokers remember each one. A partition refuses a lower sequence than it has seen, so the client id of an
// abandoned write is kept for the next write of one of its keys.
type requestIDs struct {
	mu sync.Mutex
	// idle has the last id that was used of each client id.
	idle []requestID
	// abandoned has the writes that may still be applied, oldest first. byKey finds them, and keys counts its entries.
	abandoned list.List
	byKey     map[string][]*abandonedWrite
	keys      int
}

type requestID struct{ client, sequence uint64 }

func (id requestID) plus(n uint64) requestID { return requestID{id.client, id.sequence + n} }

func (id requestID) message() *v1.RequestId {
	return &v1.RequestId{ClientId: id.client, Sequence: id.sequence}
}

// An abandonedWrite has ended in doubt. The next sequence is for barriers, and the one after that for its heir.
type abandonedWrite struct {
	id   requestID
	keys []string
	// element is nil once it is forgotten.
	element *list.Element
	hasHeir bool
}

// A loan is the id of one write and all its retries.
type loan struct {
	id requestID
	// supersedes is the abandoned write whose client id it has, if any.
	supersedes *abandonedWrite
}

// A barrier is a write without effect, after which an abandoned write of its key can no longer be applied.
type barrier struct {
	id         requestID
	key        string
	supersedes *abandonedWrite
}

// borrow returns the id for a write of these keys, or else a barrier that must pass first: a write has only one id, so
// it can supersede only one other. A fresh id has a client id that no copy of this process has. It takes the place of an
// idle one, so that their number does not grow.
func (r *requestIDs) borrow(keys []string, fresh bool) (loan, *barrier) {
	r.mu.Lock()
	defer r.mu.Unlock()
	var earlier *abandonedWrite
	for _, key := range keys {
		writes := r.byKey[key]
		if len(writes) == 0 {
			continue
		}
		first := writes[0]
		if fresh || first.hasHeir || len(writes) > 1 || earlier != nil && earlier != first {
			// Concurrent writes of the key then share the work.
			r.byKey[key] = append(writes[1:], first)
			return loan{}, &barrier{first.id.plus(1), key, first}
		}
		earlier = first
	}
	if earlier != nil {
		earlier.hasHeir = true
		return loan{earlier.id.plus(2), earlier}, nil
	}
	if len(r.idle) > 0 {
		last := r.idle[len(r.idle)-1]
		if r.idle = r.idle[:len(r.idle)-1]; !fresh {
			return loan{id: last.plus(1)}, nil
		}
	}
	// Processes that were restored from one snapshot would draw the same numbers from math/rand.
	var id [8]byte
	rand.Read(id[:])
	return loan{id: requestID{binary.BigEndian.Uint64(id[:]) | 1, 1}}, nil
}

// passed takes a barrier whose partition has seen its sequence, or a later one.
func (r *requestIDs) passed(b *barrier) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.forget(b.supersedes)
}

// giveBack takes the id of a write that will not be sent again. wasLogged means that its partition has seen it.
func (r *requestIDs) giveBack(l loan, keys []string, isInDoubt, wasLogged bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if earlier := l.supersedes; earlier != nil && earlier.element != nil {
		if !wasLogged && !isInDoubt {
			earlier.id = l.id
			earlier.hasHeir = false
			return
		}
		r.forget(earlier)
		keys = slices.Concat(keys, earlier.keys)
	}
	// A batch that writes no key can replace nothing.
	if !isInDoubt || len(keys) == 0 {
		r.idle = append(r.idle, l.id)
		return
	}
	write := &abandonedWrite{id: l.id, keys: slices.Compact(slices.Sorted(slices.Values(keys)))}
	write.element = r.abandoned.PushBack(write)
	if r.byKey == nil {
		r.byKey = map[string][]*abandonedWrite{}
	}
	for _, key := range write.keys {
		r.byKey[key] = append(r.byKey[key], write)
	}
	for r.keys += len(write.keys); r.keys > abandonedKeysMax; {
		r.forget(r.abandoned.Front().Value.(*abandonedWrite))
	}
}

// forget makes the write's client id idle, unless its heir has that.
func (r *requestIDs) forget(write *abandonedWrite) {
	if write.element == nil {
		return
	}
	r.abandoned.Remove(write.element)
	write.element = nil
	r.keys -= len(write.keys)
	for _, key := range write.keys {
		r.byKey[key] = slices.DeleteFunc(r.byKey[key], func(other *abandonedWrite) bool { return other == write })
		if len(r.byKey[key]) == 0 {
			delete(r.byKey, key)
		}
	}
	if !write.hasHeir {
		r.idle = append(r.idle, write.id.plus(1))
	}
}
