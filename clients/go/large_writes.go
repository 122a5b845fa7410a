package evenkeel

import (
	"context"
	"sync"
	"time"
)

const (
	// A connection sends the bodies of its calls in turns. With too many large ones, all arrive late.
	largeWritesMax = 64
	// A slower write may be waiting for a leader. It goes on, but passes its slot to the next one.
	largeSlotFor = time.Second
	// A write that waits for a slot keeps half of its time for its attempts, but no more than this.
	attemptReserveMax = 2 * time.Second
)

// largeWrites has a slot for each write in flight that is too large for a stream.
type largeWrites chan struct{}

// admit waits for a slot, and returns the function that frees it. It returns nil if ctx ends or nears its deadline, which
// it must have, or if closed is closed.
func (slots largeWrites) admit(ctx context.Context, closed <-chan struct{}) (free func()) {
	deadline, _ := ctx.Deadline()
	left := time.Until(deadline)
	select {
	case slots <- struct{}{}:
		release := sync.OnceFunc(func() { <-slots })
		timer := time.AfterFunc(largeSlotFor, release)
		return func() {
			timer.Stop()
			release()
		}
	case <-time.After(left - min(left/2, attemptReserveMax)):
	case <-ctx.Done():
	case <-closed:
	}
	return nil
}
