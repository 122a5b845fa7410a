package evenkeel

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"time"

	v1 "evenkeel/v1"
)

// A Member owns some shards of a pool, until it leaves. If its lease ends it unloads everything, and joins again.
type Member struct {
	cluster         *cluster
	request         *v1.JoinRequest
	ttl, unloadTime time.Duration
	callbacks       Callbacks
	holding         holding
	// staying ends when the member begins to leave.
	staying context.Context
	// loads is a semaphore.
	loads chan struct{}

	mu      sync.Mutex
	current *membership
	// shards has a semaphore for each shard's callbacks.
	shards map[uint32]chan struct{}
	// owning counts the goroutines of all grants. unloaded is notified when none is left.
	owning   int
	unloaded chan struct{}
}

// Join joins a pool, and creates it with so many shards if it is new. The member outlives ctx, until it leaves.
func (c *Client) Join(ctx context.Context, pool string, shards int, callbacks Callbacks, opts ...JoinOption) (*Member, error) {
	m, err := newMember(c.cluster, pool, shards, callbacks, gather(opts))
	if err != nil {
		return nil, err
	}
	if err := m.start(ctx); err != nil {
		return nil, err
	}
	return m, nil
}

func newMember(c *cluster, pool string, shards int, callbacks Callbacks, o *options) (*Member, error) {
	ttl := o.leaseTTL().Truncate(time.Millisecond)
	unloadTime, loadsMax := valueOr(o.unloadTime, ttl/10), valueOr(o.loadsMax, 64)
	switch {
	case callbacks.Load == nil:
		return nil, invalidf("", "Callbacks.Load is nil: give the function that takes over a shard")
	case shards < 0 || shards > 4096:
		return nil, invalidf("BAD_SHARDS", "%d shards: give 0 to 4,096", shards)
	case ttl < 2*time.Second || ttl > 5*time.Minute:
		return nil, invalidf("BAD_TIMEOUT", "the TTL is %v: give 2 s to 5 min", o.leaseTTL())
	case unloadTime < 0 || unloadTime > ttl/2:
		return nil, invalidf("BAD_TIMEOUT", "the unload time is %v: give 0 to half of the TTL, %v", unloadTime, ttl)
	case loadsMax < 1:
		return nil, invalidf("", "%d loads at once: allow at least one", loadsMax)
	}
	if err := cmp.Or(checkText("BAD_POOL_NAME", pool), checkText("BAD_MEMBER", o.name, o.info)); err != nil {
		return nil, err
	}
	m := &Member{
		cluster: c,
		request: &v1.JoinRequest{
			Pool:      pool,
			Name:      cmp.Or(o.name, processName()),
			Shards:    uint32(shards),
			TimeoutMs: uint32(ttl.Milliseconds()),
			Info:      o.info,
			Automatic: o.automatic,
		},
		ttl:        ttl,
		unloadTime: unloadTime,
		callbacks:  callbacks,
		loads:      make(chan struct{}, loadsMax),
		shards:     map[uint32]chan struct{}{},
		unloaded:   make(chan struct{}, 1),
	}
	staying, leave := context.WithCancel(c.ctx)
	m.staying, m.holding = staying, holding{release: leave, done: make(chan struct{})}
	m.current = m.newMembership()
	return m, c.holdings.add(&m.holding)
}

func processName() string {
	host, _ := os.Hostname()
	return fmt.Sprintf("%s-%d", host, os.Getpid())
}

// ID returns the member's id, which is a new one after each lease.
func (m *Member) ID() string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.current.id
}

// Owned returns the grants that are loaded and have not ended, by shard.
func (m *Member) Owned() []*Grant {
	m.mu.Lock()
	defer m.mu.Unlock()
	var owned []*Grant
	for _, g := range m.current.grants {
		if g.loaded && g.ctx.Err() == nil {
			owned = append(owned, g)
		}
	}
	slices.SortFunc(owned, func(a, b *Grant) int { return a.Shard() - b.Shard() })
	return owned
}

// Done is closed once the member has unloaded everything and stopped.
func (m *Member) Done() <-chan struct{} { return m.holding.done }

// Err returns the refusal that has stopped the member, such as that of a revoked token. It is nil until [Member.Done] is
// closed, and for a member that has left.
func (m *Member) Err() error {
	select {
	case <-m.Done():
		return m.holding.err
	default:
		return nil
	}
}

// Leave unloads and releases everything, and leaves the pool. It treats ctx as [Session.Close] does. Inside
// one of the [Callbacks] it does not wait.
func (m *Member) Leave(ctx context.Context) error {
	if inCallback() {
		m.holding.release()
		return nil
	}
	return m.cluster.release(ctx, &m.holding)
}

func (m *Member) start(ctx context.Context) error {
	ms := m.current
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(m.staying, cancel)()
	err := ms.join(ctx)
	if err == nil {
		m.cluster.spawn(func() { m.finish(m.run(ms)) })
		return nil
	}
	if m.staying.Err() != nil {
		err = ErrClosed
	}
	m.cluster.spawn(func() {
		ms.withdraw()
		m.finish(nil)
	})
	return err
}

func (m *Member) finish(err error) {
	m.holding.release()
	m.awaitUnloaded(m.cluster.ctx)
	if expiry := m.current.expiry; expiry != nil {
		expiry.cancel(nil)
	}
	m.cluster.holdings.finish(&m.holding, err)
}

// run returns nil once the member has left, or the refusal that has stopped it.
func (m *Member) run(ms *membership) error {
	for {
		err := ms.run()
		isGone := errors.Is(err, errMemberGone)
		if errors.Is(err, ErrRefused) && !isGone && !isTransient(err) {
			m.cluster.log.Error("evenkeel: a member stops", "pool", m.request.Pool, "error", err)
			return err
		}
		// It joins again even if a callback hangs.
		ctx, cancel := context.WithTimeout(m.cluster.ctx, m.ttl)
		if m.awaitUnloaded(ctx) && err != nil {
			withdrawn := m.cluster.releaseInBackground(ms.withdraw)
			// The shards of an evicted member are meant for the others, so they pass on before it joins again.
			if isGone {
				select {
				case <-withdrawn:
				case <-time.After(m.ttl / 3):
				}
			}
		}
		cancel()
		if m.staying.Err() != nil {
			return nil
		}
		m.cluster.log.Warn("evenkeel: a member's lease has ended; joining again", "pool", m.request.Pool, "error", err)
		if ms, err = m.rejoin(); ms == nil {
			return err
		}
	}
}

// rejoin returns no membership if the member is to stop.
func (m *Member) rejoin() (*membership, error) {
	var ms *membership
	for failures, err := 0, error(errMemberGone); m.cluster.sleep(m.staying, backoff(failures)); failures++ {
		if errors.Is(err, errMemberGone) {
			ms = m.newMembership()
			m.mu.Lock()
			m.current = ms
			m.mu.Unlock()
		}
		if err = ms.join(m.staying); err == nil {
			return ms, nil
		}
		if m.staying.Err() != nil {
			break
		}
		m.cluster.log.Warn("evenkeel: cannot join a pool", "pool", m.request.Pool, "error", err)
		if !isTransient(err) && !errors.Is(err, errMemberGone) {
			return nil, err
		}
	}
	if ms != nil {
		m.cluster.releaseInBackground(ms.withdraw)
	}
	return nil, nil
}

// awaitUnloaded returns false if ctx has ended first.
func (m *Member) awaitUnloaded(ctx context.Context) bool {
	for {
		m.mu.Lock()
		owning := m.owning
		m.mu.Unlock()
		if owning == 0 {
			return true
		}
		select {
		case <-m.unloaded:
		case <-ctx.Done():
			return false
		}
	}
}
