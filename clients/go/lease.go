package evenkeel

import (
	"context"
	"math"
	"sync"
	"time"
)

// An instant is a positive reading of a monotonic clock.
type instant int64

const never instant = math.MaxInt64

func (t instant) add(d time.Duration) instant { return t + instant(d) }
func (t instant) left() time.Duration         { return time.Duration(t - now()) }

var started = time.Now()

// uptime is a positive reading of Go's monotonic clock. Unlike now it needs no system call, but it stops while the
// machine is suspended. So it times attempts and queues, and never a lease.
func uptime() time.Duration { return time.Since(started) + 1 }

// A lease is a context that ends at a time that renewals move.
type lease struct {
	context.Context
	cancel context.CancelCauseFunc

	mu    sync.Mutex
	end   instant
	timer *time.Timer
}

func newLease(parent context.Context) *lease {
	ctx, cancel := context.WithCancelCause(parent)
	return &lease{Context: ctx, cancel: cancel, end: never}
}

// Err reads the clock, so it is right even just after a pause, when the timer has not yet fired.
func (l *lease) Err() error {
	l.left()
	return l.Context.Err()
}

// left returns 0 once the lease has ended.
func (l *lease) left() time.Duration {
	l.mu.Lock()
	left := l.end.left()
	l.mu.Unlock()
	if left <= 0 {
		l.cancel(ErrLost)
	}
	if l.Context.Err() != nil {
		return 0
	}
	return left
}

// endAt moves the end, unless it has passed.
func (l *lease) endAt(end instant) { l.move(func(instant) instant { return end }) }

// endBy moves the end, unless it is earlier.
func (l *lease) endBy(end instant) { l.move(func(old instant) instant { return min(old, end) }) }

func (l *lease) move(to func(instant) instant) {
	l.mu.Lock()
	if l.end.left() > 0 {
		l.end = to(l.end)
	}
	l.mu.Unlock()
	l.watch()
}

// watch ends the lease on time. It looks at least every second, because timers stop while the machine is suspended.
func (l *lease) watch() {
	if l.left() == 0 {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if wait := min(l.end.left(), time.Second); l.timer == nil {
		l.timer = time.AfterFunc(wait, l.watch)
	} else {
		l.timer.Reset(wait)
	}
}

// child returns a context that ends with the lease, or earlier. Its Err reads the clock too.
func (l *lease) child() (context.Context, context.CancelCauseFunc) {
	ctx, cancel := context.WithCancelCause(l.Context)
	return leaseChild{ctx, l}, cancel
}

type leaseChild struct {
	context.Context
	lease *lease
}

func (c leaseChild) Err() error {
	c.lease.left()
	return c.Context.Err()
}
