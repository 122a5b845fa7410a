package evenkeel

import (
	"context"
	"errors"
	"strings"
	"time"

	v1 "evenkeel/v1"
	v2 "evenkeel/v2"
)

// A cluster that was not told of a failed load grants the shard again at once, so the member waits instead.
const unreportedFailurePause = 5 * time.Second

// A Grant is the ownership of one shard. Its writes fail with [ErrFenced] in every partition that a later owner has
// used. Its reads first shut earlier owners out of their partitions, so no late write of theirs outdates the result.
type Grant struct {
	Scope
	ctx    context.Context
	cancel context.CancelCauseFunc
	wake   chan struct{}
	// loaded is guarded by Member.mu.
	loaded bool
}

// Shard returns the shard's number, from 0.
func (g *Grant) Shard() int { return int(g.fence.Shard) }

// Token returns a number that is greater than that of every earlier grant.
func (g *Grant) Token() uint64 { return g.fence.Token }

// Fence returns the fence of the grant's writes, which another process can pass to [WithFence].
func (g *Grant) Fence() Fence { return Fence{g.fence.Pool, g.fence.Shard, g.fence.Token} }

// Context ends when the work on the shard has to stop. Its cause is [ErrLost] unless the shard is handed over in order.
func (g *Grant) Context() context.Context { return g.ctx }

// RaiseFence makes these partitions, or else all, refuse the writes of earlier owners.
func (g *Grant) RaiseFence(ctx context.Context, partitions ...int) error {
	return g.raiseFence(ctx, partitions...)
}

// own takes a grant through its life. It runs all callbacks of that grant, and nothing else does.
func (ms *membership) own(key grantKey, g *Grant, shard chan struct{}) {
	defer ms.release(key)
	defer g.cancel(nil)
	// The callbacks of an earlier grant of this shard may still run.
	if !take(g.ctx, shard) {
		return
	}
	defer func() { <-shard }()
	if !ms.load(key, g) {
		return
	}
	callbacks := ms.member.callbacks
	for ms.awaitRequest(key, g) {
		keep := false
		if callbacks.Keep != nil {
			runCallback(func() { keep = callbacks.Keep(g) })
		}
		if !keep {
			break
		}
		ms.decline(key)
	}
	g.cancel(nil)
	if callbacks.Unload != nil {
		runCallback(func() { callbacks.Unload(ms.expiry, g) })
	}
}

// take returns false if ctx has ended before the semaphore had room.
func take(ctx context.Context, semaphore chan<- struct{}) bool {
	select {
	case semaphore <- struct{}{}:
		return true
	case <-ctx.Done():
		return false
	}
}

// load reports whether the shard is loaded.
func (ms *membership) load(key grantKey, g *Grant) bool {
	m := ms.member
	if !take(g.ctx, m.loads) {
		return false
	}
	if g.ctx.Err() != nil || ms.isRequested(key) {
		<-m.loads
		return false
	}
	var err error
	runCallback(func() { err = m.callbacks.Load(g.ctx, g) })
	<-m.loads
	if err != nil {
		if g.ctx.Err() == nil {
			g.cancel(err)
			ms.reportFailure(key, err)
		}
		return false
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	g.loaded = true
	return true
}

// awaitRequest returns true when the pool asks for the shard, and false when it has to go.
func (ms *membership) awaitRequest(key grantKey, g *Grant) bool {
	for g.ctx.Err() == nil {
		if ms.isRequested(key) {
			return true
		}
		select {
		case <-g.wake:
		case <-g.ctx.Done():
		}
	}
	return false
}

func (ms *membership) reportFailure(key grantKey, cause error) {
	c, pool := ms.member.cluster, ms.member.request.Pool
	c.log.Error("evenkeel: a shard could not be loaded, and is handed on", "pool", pool, "shard", key.shard, "error", cause)
	text := cause.Error()
	report := &v2.FailureReport{Pool: pool, MemberId: ms.id, Grant: key.message(), Error: strings.ToValidUTF8(text[:min(len(text), 800)], "")}
	call := &call{method: v2.Pools_ReportFailure_FullMethodName, timeout: ms.member.ttl / 3}
	if err := c.invoke(ms.lease, call, report, new(v2.FailureReported)); err != nil && !errors.Is(err, errMemberGone) {
		c.sleep(ms.lease, unreportedFailurePause)
	}
}

type grantKey struct {
	shard uint32
	token uint64
}

func (k grantKey) message() *v1.Grant { return &v1.Grant{Shard: k.shard, Token: k.token} }
