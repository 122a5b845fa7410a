package evenkeel

import (
	"context"
	"sync"
	"time"
)

const (
	// An attempt costs the gateway something however small its request is.
	attemptCostMin = 1 << 10
	budgetMin      = 64 << 10
	// The budget is lifted this long after the last halving.
	budgetLasts = 10 * time.Second
)

// A budget is the client's one rule for overload: after a refusal for overload, a timeout or a late response, halve the
// bytes in flight. It is pure, and its zero value has no limit. Its times are readings of uptime.
type budget struct {
	inFlight int
	// limit applies for budgetLasts from halvedAt, which is 0 until the first halving.
	limit    int
	halvedAt time.Duration
}

func (b *budget) applies(now time.Duration) bool {
	return b.halvedAt != 0 && now < b.halvedAt+budgetLasts
}

// begin counts an attempt, unless it must wait. It may exceed the limit, so that no request is too large to be sent.
func (b *budget) begin(now time.Duration, cost int) bool {
	if b.applies(now) && b.inFlight >= b.limit {
		return false
	}
	b.inFlight += cost
	return true
}

// end takes an attempt's result; f is nil for a success. It is late if it has used more than half of its time. It
// reports whether it has halved the budget.
func (b *budget) end(began, now time.Duration, cost int, f *failure, isLate bool) (halved bool) {
	if f == nil && !isLate {
		b.limit += cost / 8
	}
	// Attempts that were in flight together fail together, and count as one signal. With little in flight, this client
	// is not the cause.
	if halved = (f == nil && isLate || f != nil && (f.isShed() || f.isSilence())) && began >= b.halvedAt && b.inFlight > budgetMin; halved {
		if !b.applies(now) {
			b.limit = b.inFlight
		}
		b.limit, b.halvedAt = max(min(b.limit, b.inFlight)/2, budgetMin), now
	}
	b.inFlight -= cost
	return halved
}

// An admission makes attempts wait for the budget, in the order of their arrival.
type admission struct {
	// head is a semaphore with one permit, so its blocked senders are the queue. Only its holder waits for changed.
	head, changed chan struct{}

	mu     sync.Mutex
	budget budget
}

// enter returns true once an attempt may begin, and leave must follow. It returns false if the attempt is too late for
// its call's deadline, or if ctx or the client has ended.
func (q *admission) enter(ctx, client context.Context, cost int, deadline time.Time) bool {
	if len(q.head) == 0 && q.begin(cost) {
		return true
	}
	late := time.After(tooLate(time.Until(deadline)))
	// Once the attempt holds the permit, another send blocks.
	for changed := chan struct{}(nil); changed == nil || !q.begin(cost); {
		select {
		case q.head <- struct{}{}:
			defer func() { <-q.head }()
			changed = q.changed
		case <-changed:
		case <-late:
			return false
		case <-ctx.Done():
			return false
		case <-client.Done():
			return false
		}
	}
	return true
}

func (q *admission) begin(cost int) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.budget.begin(uptime(), cost)
}

func (q *admission) leave(began, now time.Duration, cost int, f *failure, isLate bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.budget.end(began, now, cost, f, isLate) {
		// No attempt may happen to end when the budget is lifted.
		time.AfterFunc(budgetLasts, func() { notify(q.changed) })
	}
	notify(q.changed)
}
