package evenkeel

import (
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// An address works for at least this long after a call has succeeded there. A refusal can take less time than a success.
	worksFor = 200 * time.Millisecond
	// The time between two reviews, and the greatest age of a stream, lie between this and twice this.
	reviewIntervalMin = 10 * time.Second
	// With one address, one review in so many replaces the connection.
	reviewsPerConnection = 20
	// After each return that does not last, twice as many intervals pass before the next, up to this.
	intervalsPerReturnMax = 16
)

func reviewInterval() time.Duration { return reviewIntervalMin + rand.N(reviewIntervalMin) }

// A ring is the addresses that a call tries in turn. All calls start at the preferred one. Its times are uptimes.
type ring struct {
	addresses []string
	preferred atomic.Int32
	// succeededAt is when a call last succeeded at each address, or 0.
	succeededAt []atomic.Int64
	// servedAt is the latest of those.
	servedAt atomic.Int64
	reviewAt atomic.Int64

	// mu guards the rest.
	mu      sync.Mutex
	reviews int
	// If the last review has returned, returnedTo is where.
	hasReturned        bool
	returnedTo         int32
	intervalsPerReturn int
	// returnsFrom is the number of the first review that may return.
	returnsFrom int
}

// newRing gives each client its own order, so that those of a failed gateway spread over the others.
func newRing(addresses []string) *ring {
	r := &ring{addresses: slices.Clone(addresses), succeededAt: make([]atomic.Int64, len(addresses)), intervalsPerReturn: 1}
	rand.Shuffle(len(addresses), func(i, j int) { r.addresses[i], r.addresses[j] = r.addresses[j], r.addresses[i] })
	r.reviewAt.Store(int64(uptime() + reviewInterval()))
	return r
}

func (r *ring) next(index int32) int32 { return (index + 1) % int32(len(r.addresses)) }

// leave stops preferring an address.
func (r *ring) leave(index int32) { r.preferred.CompareAndSwap(index, r.next(index)) }

// failed leaves an address unless other calls succeed there. In that case, the attempt's partition is the likely cause.
func (r *ring) failed(index int32, began, now time.Duration) (leaves bool) {
	succeededAt := time.Duration(r.succeededAt[index].Load())
	if leaves = succeededAt == 0 || succeededAt < min(began, now-worksFor); leaves {
		r.leave(index)
	}
	return leaves
}

// succeeded follows a call that began at the address first, and had to go on to another.
func (r *ring) succeeded(first, index int32, now time.Duration) {
	r.succeededAt[index].Store(int64(now))
	if index != first {
		r.preferred.CompareAndSwap(first, index)
	}
}

// dueForReview returns the addresses to which a new connection is due, best first. Only one caller gets them.
func (r *ring) dueForReview(now time.Duration) []string {
	at := r.reviewAt.Load()
	if int64(now) < at || !r.reviewAt.CompareAndSwap(at, int64(now+reviewInterval())) {
		return nil
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.reviews++
	// A gateway may pass the review and yet fail calls, so each return to it costs some.
	if r.hasReturned {
		r.hasReturned = false
		r.intervalsPerReturn = min(2*r.intervalsPerReturn, intervalsPerReturnMax)
		if r.returnedTo == r.preferred.Load() {
			r.intervalsPerReturn = 1
		}
		r.returnsFrom = r.reviews - 1 + r.intervalsPerReturn
	}
	if r.reviews < r.returnsFrom {
		return nil
	}
	if r.reviews%reviewsPerConnection == 0 && len(r.addresses) == 1 {
		return r.addresses
	}
	return r.addresses[:r.preferred.Load()]
}

// returnTo prefers an address that has passed a review.
func (r *ring) returnTo(index int32) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.preferred.Store(index)
	r.hasReturned = true
	r.returnedTo = index
}
