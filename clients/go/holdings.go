package evenkeel

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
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

// release gives h up, and waits for that as a call would.
func (c *cluster) release(ctx context.Context, h *holding) error {
	h.release()
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	select {
	case <-h.done:
		return h.err
	case <-ctx.Done():
		return fmt.Errorf("%w: the release goes on in the background: %w", ErrOutcomeUnknown, ctx.Err())
	}
}
