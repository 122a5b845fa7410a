package evenkeel

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"time"

	v3 "evenkeel/v3"
)

// A KeyLock is a lock that is a record. Its writes, to keys of that record's partition, fail with [ErrFenced] once it
// has gone. A put of its own key changes only the value.
type KeyLock struct {
	Store
	session *Session
	token   uint64
}

// LockKey waits for the lock that is the record key, through any outage, until ctx ends. Waiters get it in no order. If
// it returns an error it leaves no lock behind. The lock outlives ctx, until it is unlocked or lost.
func (s *Scope) LockKey(ctx context.Context, key string, opts ...TTLOption) (*KeyLock, error) {
	return s.lockKey(ctx, key, []byte(processName()), true, opts)
}

// TryLockKey is like [Scope.LockKey], but fails with [ErrLocked] instead of waiting.
func (s *Scope) TryLockKey(ctx context.Context, key string, opts ...TTLOption) (*KeyLock, error) {
	return s.lockKey(ctx, key, []byte(processName()), false, opts)
}

// Key returns the key of the lock's record.
func (l *KeyLock) Key() string { return l.guard.key }

// Token returns a number that is greater than that of every earlier holder.
func (l *KeyLock) Token() uint64 { return l.token }

// Context ends when the lock is unlocked. It ends with the cause [ErrLost] before the lock can expire, or when a renewal
// finds that somebody has deleted its record.
func (l *KeyLock) Context() context.Context { return l.session.Context() }

// Unlock releases the lock. It treats ctx as [Session.Close] does.
func (l *KeyLock) Unlock(ctx context.Context) error { return l.session.Close(ctx) }

func (s *Scope) lockKey(ctx context.Context, key string, value []byte, wait bool, opts []TTLOption) (*KeyLock, error) {
	return acquire(ctx, s.cluster, key, wait, func(seenHeld *bool) (*KeyLock, *holding, error) {
		session, err := s.NewSession(opts...)
		if err != nil {
			return nil, nil, err
		}
		take := newOp(opLock, key, value, []TTLOption{WithTTL(session.ttl)})
		lock, err := session.contend(ctx, take, wait, seenHeld)
		return lock, &session.holding, err
	})
}

// acquire repeats try while it fails transiently, and releases what each failed try may hold.
func acquire[L any](ctx context.Context, c *cluster, name string, wait bool, try func(seenHeld *bool) (*L, *holding, error)) (*L, error) {
	seenHeld := false
	for failures := 1; ; failures++ {
		lock, h, err := try(&seenHeld)
		if err == nil || h == nil {
			return lock, err
		}
		h.release()
		if wait && isTransient(err) && c.ended(ctx) == nil {
			c.log.Warn("evenkeel: still waiting for a lock", "lock", name, "error", err)
			// An attempt in doubt is settled first, so that they do not pile up in an outage.
			select {
			case <-h.done:
			case <-ctx.Done():
			}
			if c.sleep(ctx, backoff(failures)) {
				continue
			}
		}
		switch ended := c.ended(ctx); {
		case errors.Is(err, ErrLocked):
			// Otherwise a try that follows at once could find this one still in the queue.
			select {
			case <-h.done:
			case <-time.After(500 * time.Millisecond):
			}
		case errors.Is(ended, ErrClosed):
			return nil, ended
		case ended != nil && seenHeld:
			return nil, fmt.Errorf("%w: %q: %w", ErrLocked, name, ended)
		case ended != nil && !errors.Is(err, ctx.Err()):
			return nil, fmt.Errorf("%w: %w", err, ended)
		}
		return nil, err
	}
}

func (s *Session) contend(ctx context.Context, take Op, wait bool, seenHeld *bool) (*KeyLock, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(s.lease, cancel)()
	for {
		result, err := s.put(ctx, take)
		if errors.Is(err, ErrPreconditionFailed) {
			if *seenHeld = true; !wait {
				return nil, fmt.Errorf("%w: %q", ErrLocked, take.key)
			}
			if err = s.store.awaitVacancy(ctx, take.key); err == nil {
				continue
			}
		}
		select {
		case <-s.closed:
			return nil, ErrClosed
		default:
		}
		if err != nil {
			return nil, err
		}
		if s.lease.left() < s.ttl/3 {
			return nil, fmt.Errorf("%w: the lock %q ran out as it was acquired: try again, or raise its TTL", ErrUnavailable, take.key)
		}
		lock := &KeyLock{Store: *s.store, session: s, token: result.Token}
		lock.guard = &guard{take.key, result.Revision, s.lease}
		return lock, nil
	}
}

// awaitVacancy returns nil when it is time for another attempt.
func (s *Store) awaitVacancy(ctx context.Context, key string) error {
	observing, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	for leader, err := range s.observe(observing, &v3.ObserveRequest{Key: []byte(key), AnyRecord: true}) {
		switch {
		case err != nil && observing.Err() == nil:
			return err
		case leader == nil:
			return s.cluster.ended(ctx)
		}
	}
	panic("a subscription ends with an error")
}

// A guard is a key lock's record, which each of its batches first checks.
type guard struct {
	key      string
	revision Revision
	// lease may end before the record does, as after an outage.
	lease context.Context
}

func lockEnded(name string) error {
	return refusef("FENCED", "the lock %q has expired or passed on", name)
}

// A gateway names an operation only at the start of a message. What follows may quote keys.
var namedOperation = regexp.MustCompile(`^((?:precondition of )?operation |operations\[)([1-9]\d{0,8})`)

// batch numbers results and errors as the caller does, who knows nothing of the check.
func (g *guard) batch(ctx context.Context, s *Store, ops []Op) ([]Result, error) {
	if g.lease.Err() != nil {
		return nil, lockEnded(g.key)
	}
	guarded := append([]Op{OpCheck(g.key, IfRevision(g.revision))}, ops...)
	for i, op := range guarded {
		// No write through a lock takes away its TTL.
		switch {
		case op.key != g.key || !op.writesRecord():
		case op.kind != opPut && op.kind != opUpdate || op.ttl != nil:
			return nil, refusef("KEY_LOCKED", "%q is the lock itself: put only a value, without a TTL", g.key)
		default:
			guarded[i].kind = opUpdate
		}
	}
	results, err := s.batch(ctx, guarded)
	if err == nil {
		return results[1:], nil
	}
	var refused *RefusedError
	if !errors.As(err, &refused) {
		return nil, err
	}
	if found := namedOperation.FindStringSubmatch(refused.Message); found != nil {
		index, _ := strconv.Atoi(found[2])
		refused.Message = found[1] + strconv.Itoa(index-1) + refused.Message[len(found[0]):]
	}
	if index, err := strconv.Atoi(refused.Metadata["operation"]); err == nil && index >= 0 {
		if index == 0 {
			return nil, lockEnded(g.key)
		}
		refused.Metadata["operation"] = strconv.Itoa(index - 1)
	}
	return nil, err
}
