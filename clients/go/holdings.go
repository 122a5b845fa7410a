package evenkeel

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"
)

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

func (hs *holdings) releaseAll(ctx context.Context) error {
	hs.mu.Lock()
	hs.closing = true
	all := slices.Collect(maps.Keys(hs.all))
	hs.mu.Unlock()
	for _, h := range all {
		h.release()
	}
	var errs []error
	for _, h := range all {
		select {
		case <-h.done:
			errs = append(errs, h.err)
		case <-ctx.Done():
			return fmt.Errorf("%w: not everything was released in time, and the rest expires: %w", ErrOutcomeUnknown, ctx.Err())
		}
	}
	return errors.Join(errs...)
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
