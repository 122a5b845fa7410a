package evenkeel

import (
	"cmp"
	"context"
	"fmt"
)

// A Lock is the grant of a pool with one shard. Write through it, so that a write is refused once the lock has ended.
// Its context ends before anybody else can hold it.
type Lock struct {
	*Grant
	member *Member
}

// Lock waits for a lock, through any outage, until ctx ends. Waiters get it in order of arrival. If it returns an error
// it leaves no lock behind. The lock outlives ctx, until it is unlocked or lost.
//
// A cluster has a limited number of these locks; [Scope.LockKey] suits many.
func (c *Client) Lock(ctx context.Context, name string, opts ...LockOption) (*Lock, error) {
	return c.lock(ctx, name, true, gather(opts))
}

// TryLock is like [Client.Lock], but fails with [ErrLocked] instead of waiting.
func (c *Client) TryLock(ctx context.Context, name string, opts ...LockOption) (*Lock, error) {
	return c.lock(ctx, name, false, gather(opts))
}

// Unlock releases the lock. It treats ctx as [Session.Close] does.
func (l *Lock) Unlock(ctx context.Context) error {
	l.cancel(nil)
	return l.cluster.release(ctx, &l.member.holding)
}

func (c *Client) lock(ctx context.Context, name string, wait bool, o *options) (*Lock, error) {
	return acquire(ctx, c.cluster, name, wait, func(seenHeld *bool) (*Lock, *holding, error) {
		lock, granted := new(Lock), make(chan *Grant, 1)
		m, err := newMember(c.cluster, name, 1, Callbacks{
			Load: func(ctx context.Context, g *Grant) error {
				select {
				case granted <- g:
				case <-ctx.Done():
				}
				return nil
			},
			Unload: func(untilExpiry context.Context, _ *Grant) {
				// The holder of a lost lock may still be stopping.
				select {
				case <-lock.member.staying.Done():
				case <-untilExpiry.Done():
				}
				// Otherwise the member would join again, and hold a lock that nobody uses.
				lock.member.holding.release()
			},
			Keep: func(*Grant) bool { return true },
		}, o)
		if err != nil {
			return nil, nil, err
		}
		lock.member = m
		if lock.Grant, err = m.awaitGrant(ctx, granted, wait, seenHeld); err != nil {
			return nil, &m.holding, err
		}
		lock.held = lock.ctx
		if !o.noFence {
			err = lock.RaiseFence(ctx)
		}
		// Being fenced here means the same.
		if lock.ctx.Err() != nil {
			err = fmt.Errorf("%w: the lease ended before the lock %q was held: try again, or raise its TTL", ErrUnavailable, name)
		}
		if err != nil {
			return nil, &m.holding, err
		}
		return lock, nil, nil
	})
}

func (m *Member) awaitGrant(ctx context.Context, granted <-chan *Grant, wait bool, seenHeld *bool) (*Grant, error) {
	ms := m.current
	if err := m.start(ctx); err != nil {
		return nil, err
	}
	m.mu.Lock()
	*seenHeld = len(ms.assigned) == 0
	m.mu.Unlock()
	var expired <-chan struct{}
	if !wait {
		if *seenHeld {
			return nil, fmt.Errorf("%w: %q", ErrLocked, m.request.Pool)
		}
		expired = ms.lease.Done()
	}
	select {
	case g := <-granted:
		*seenHeld = false
		return g, nil
	case <-m.Done():
		return nil, cmp.Or(m.Err(), ErrClosed)
	case <-expired:
		return nil, fmt.Errorf("%w: the lease ended before the lock %q was held", ErrUnavailable, m.request.Pool)
	case <-ctx.Done():
		return nil, gaveUp("Lock", new(doubt), nil, "", m.cluster.ended(ctx))
	}
}
