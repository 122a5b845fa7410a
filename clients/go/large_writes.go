package evenkeel

import (
	"context"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// A connection sends the bodies of its calls in turns. With too many large ones, all arrive late.
	largeWritesMax = 64
	// A slower write may be waiting for a leader. It goes on, but passes its slot to the next one.
	largeSlotFor = time.Second
	// The cluster counts as overloaded for this long after a request was shed.
	overloadedFor = 10 * time.Second
	// A write that waits for a slot keeps half of its time for its attempts, but no more than this.
	attemptReserveMax = 4 * time.Second
)

// largeWrites bounds the writes in flight that are too large for a stream.
type largeWrites struct {
	slots chan struct{}
	// Under overload a write also needs one of these, and keeps it to its end. A refused write has still sent its body, so
	// retries of many would fill the connection, and later attempts would time out with an unknown outcome.
	overloadSlots chan struct{}
	shedAt        atomic.Pointer[time.Time]
}

func newLargeWrites(slots int) *largeWrites {
	return &largeWrites{slots: make(chan struct{}, slots), overloadSlots: make(chan struct{}, (slots+1)/2)}
}

func (w *largeWrites) noteShed(now time.Time) { w.shedAt.Store(&now) }

// admit waits for a slot, and returns the function that frees it. It returns nil if ctx ends or nears its deadline, which
// it must have, or if closed is closed.
func (w *largeWrites) admit(ctx context.Context, closed <-chan struct{}) (free func()) {
	deadline, _ := ctx.Deadline()
	left := time.Until(deadline)
	tooLate := time.After(left - min(left/2, attemptReserveMax))
	take := func(slots chan<- struct{}) bool {
		select {
		case slots <- struct{}{}:
			return true
		case <-tooLate:
		case <-ctx.Done():
		case <-closed:
		}
		return false
	}
	if !take(w.slots) {
		return nil
	}
	release := sync.OnceFunc(func() { <-w.slots })
	if at := w.shedAt.Load(); at != nil && time.Since(*at) < overloadedFor {
		defer release()
		if !take(w.overloadSlots) {
			return nil
		}
		return func() { <-w.overloadSlots }
	}
	timer := time.AfterFunc(largeSlotFor, release)
	return func() {
		timer.Stop()
		release()
	}
}
