package evenkeel

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// overdueReleasesMax bounds the releases that a client repeats for longer than its timeout.
const overdueReleasesMax = 1024

// A holding is something that the cluster keeps for this client: a session's records, or a membership.
type holding struct {
	// release begins to give it up, and does not wait.
	release func()
	// done is closed once it has ended, and err is set before.
	done chan struct{}
	err  error
}

// holdings is what a client releases when it closes.
type holdings struct {
	mu      sync.Mutex
	all     map[*holding]struct{}
	closing bool
	// overdue counts the releases that have outlasted the client's timeout.
	overdue atomic.Int32
}

func (hs *holdings) add(h *holding) error {
	hs.mu.Lock()
	defer hs.mu.Unlock()
	if hs.closing {
		return ErrClosed
	}
	hs.all[h] = struct{}{}
	return nil
}

func (hs *holdings) finish(h *holding, err error) {
	hs.mu.Lock()
	defer hs.mu.Unlock()
	delete(hs.all, h)
	h.err = err
	close(h.done)
}

// releaseAll also waits for the releases that begin meanwhile.
func (hs *holdings) releaseAll(ctx context.Context) error {
	var errs []error
	for {
		hs.mu.Lock()
		hs.closing = true
		all := slices.Collect(maps.Keys(hs.all))
		hs.mu.Unlock()
		if len(all) == 0 {
			return errors.Join(errs...)
		}
		for _, h := range all {
			h.release()
		}
		for _, h := range all {
			select {
			case <-h.done:
				errs = append(errs, h.err)
			case <-ctx.Done():
				return fmt.Errorf("%w: not everything was released in time, and the rest expires: %w", ErrOutcomeUnknown, ctx.Err())
			}
		}
	}
}

// persist repeats a step of a release until the cluster has answered it, or the client has closed. Time is no reason
// to give up, because no TTL runs in an outage.
func (c *cluster) persist(step func(context.Context) error) error {
	err := c.within(c.timeout, step)
	if !isTransient(err) {
		return err
	}
	defer c.holdings.overdue.Add(-1)
	if c.holdings.overdue.Add(1) > overdueReleasesMax {
		c.log.Warn("evenkeel: too many releases are waiting for the cluster, so one is left to expire", "error", err)
		return err
	}
	for failures := 1; isTransient(err) && c.sleep(c.ctx, backoff(failures)); failures++ {
		err = c.within(c.timeout, step)
	}
	return err
}

// within runs a step in the background's context, with a timeout.
func (c *cluster) within(timeout time.Duration, step func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(c.ctx, timeout)
	defer cancel()
	return step(ctx)
}

// releaseInBackground runs a release that outlives its handle. Closing the client waits for it as for any holding.
func (c *cluster) releaseInBackground(release func()) (done <-chan struct{}) {
	h := &holding{release: func() {}, done: make(chan struct{})}
	c.holdings.mu.Lock()
	c.holdings.all[h] = struct{}{}
	c.holdings.mu.Unlock()
	c.spawn(func() {
		release()
		c.holdings.finish(h, nil)
	})
	return h.done
}

// releaseTimeout bounds a wait for releases. All such waits share the client's timeout until a call succeeds, so a
// program that closes one handle after another in an outage does not wait that long for each.
func (c *cluster) releaseTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	began := uptime()
	left := max(c.timeout-time.Duration(c.releaseWaits.Load()), min(c.timeout, time.Second))
	if deadline, ok := ctx.Deadline(); ok {
		left = time.Until(deadline)
	}
	ctx, cancel := context.WithTimeout(ctx, left)
	return ctx, func() {
		cancel()
		c.releaseWaits.Add(int64(uptime() - max(began, time.Duration(c.gateways.servedAt.Load()))))
	}
}

// release gives h up, and waits for that.
func (c *cluster) release(ctx context.Context, h *holding) error {
	h.release()
	// The caller has not given up: ctx derives from the lease, or has ended the work that a deferred call follows.
	if ctx.Err() != nil {
		deadline, _ := ctx.Deadline()
		if ctx = context.WithoutCancel(ctx); time.Until(deadline) > 0 {
			var cancel context.CancelFunc
			ctx, cancel = context.WithDeadline(ctx, deadline)
			defer cancel()
		}
	}
	ctx, cancel := c.releaseTimeout(ctx)
	defer cancel()
	select {
	case <-h.done:
		return h.err
	case <-ctx.Done():
		return fmt.Errorf("%w: the release goes on in the background: %w", ErrOutcomeUnknown, ctx.Err())
	}
}
