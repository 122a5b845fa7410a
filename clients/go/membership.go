package evenkeel

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"time"

	"google.golang.org/protobuf/proto"

	v1 "evenkeel/v1"
)

const assignmentWait = 10 * time.Second

// A membership is a member's life under one id.
type membership struct {
	member *Member
	id     string
	// lease ends the unload time before expiry, when the shards may pass on. Both are nil until it has joined.
	lease, expiry *lease
	interval      time.Duration
	// sent is when the last join or heartbeat was sent.
	sent instant
	// news is notified when there is more to say than the last heartbeat did.
	news chan struct{}

	// Member.mu guards the rest.
	revision uint64
	// assigned has true for the grants that the pool asks for.
	assigned           map[grantKey]bool
	grants             map[grantKey]*Grant
	released, declined map[grantKey]bool
}

func (m *Member) newMembership() *membership {
	return &membership{
		member:   m,
		id:       rand.Text(),
		news:     make(chan struct{}, 1),
		grants:   map[grantKey]*Grant{},
		released: map[grantKey]bool{},
		declined: map[grantKey]bool{},
	}
}

func (ms *membership) join(ctx context.Context) error {
	m, assignment := ms.member, new(v1.Assignment)
	request := proto.CloneOf(m.request)
	request.MemberId = ms.id
	call := &call{method: v1.Pools_Join_FullMethodName, header: []string{"evenkeel-confirms-offers", "true"}}
	err := m.cluster.invoke(ctx, call, request, assignment)
	ms.sent = max(ms.sent, call.sent)
	if err != nil {
		if errors.Is(err, ErrRefused) && !isTransient(err) {
			ms.sent = 0
		}
		return err
	}
	ms.lease, ms.expiry = newLease(m.cluster.ctx), newLease(m.cluster.ctx)
	ms.interval = (m.ttl - m.unloadTime) / 3
	if asked := time.Duration(assignment.HeartbeatMs) * time.Millisecond; asked > 0 {
		ms.interval = min(ms.interval, asked)
	}
	ms.renew(call.sent)
	ms.assign(assignment, nil)
	return nil
}

// withdraw ends the membership in the cluster, where it would keep its shards until it expires. Nothing may be loaded.
// A join without a response needs it too, since that may have been applied.
func (ms *membership) withdraw() {
	if ms.sent == 0 {
		return
	}
	c := ms.member.cluster
	request := &v1.HeartbeatRequest{Pool: ms.member.request.Pool, MemberId: ms.id, Leaving: true}
	ms.member.mu.Lock()
	request.Released = messagesOf(ms.assigned)
	ms.member.mu.Unlock()
	// After a refusal the membership is gone, or expires.
	_ = c.persist(func(ctx context.Context) error {
		for {
			assignment := new(v1.Assignment)
			if err := c.invoke(ctx, &call{method: v1.Pools_Heartbeat_FullMethodName, isRenewal: true}, request, assignment); err != nil {
				return err
			}
			if request.Released = append(assignment.Keep, assignment.Unload...); len(request.Released) == 0 {
				return nil
			}
		}
	})
}

func (ms *membership) renew(sent instant) {
	ms.sent = sent
	ms.lease.endAt(sent.add(ms.member.ttl - ms.member.unloadTime))
	ms.expiry.endAt(sent.add(ms.member.ttl))
}

// run sends heartbeats. It returns nil once the member has left, and otherwise why the lease has ended.
func (ms *membership) run() (err error) {
	m := ms.member
	defer ms.lease.cancel(ErrLost)
	defer context.AfterFunc(m.staying, ms.beginLeaving)()
	m.cluster.spawn(ms.poll)
	for left := false; !left && err == nil; {
		select {
		case <-time.After(ms.sent.add(ms.interval).left()):
		case <-ms.news:
		case <-ms.lease.Done():
		}
		left, err = ms.heartbeat()
	}
	if err != nil && ms.lease.Err() != nil && !errors.Is(err, errMemberGone) {
		return fmt.Errorf("%w: no heartbeat has succeeded in time: %v", ErrUnavailable, err)
	}
	return err
}

func (ms *membership) beginLeaving() {
	ms.member.mu.Lock()
	defer ms.member.mu.Unlock()
	for _, g := range ms.grants {
		g.cancel(nil)
	}
	notify(ms.news)
}

func (ms *membership) heartbeat() (left bool, err error) {
	m, assignment := ms.member, new(v1.Assignment)
	m.mu.Lock()
	request := &v1.HeartbeatRequest{
		Pool:     m.request.Pool,
		MemberId: ms.id,
		Released: messagesOf(ms.released),
		Declined: messagesOf(ms.declined),
		Leaving:  m.staying.Err() != nil,
	}
	m.mu.Unlock()
	call := &call{method: v1.Pools_Heartbeat_FullMethodName, isRenewal: true, timeout: m.ttl, attemptTimeout: min(ms.interval, m.cluster.attemptTimeout)}
	if err := m.cluster.invoke(ms.lease, call, request, assignment); err != nil {
		return false, err
	}
	ms.renew(call.sent)
	ms.assign(assignment, request.Declined)
	return request.Leaving && len(assignment.Keep)+len(assignment.Unload) == 0, nil
}

// poll learns of new assignments between heartbeats. Those deal with every error.
func (ms *membership) poll() {
	m := ms.member
	for failures := 0; ms.lease.Err() == nil; {
		request := &v1.AwaitAssignmentRequest{Pool: m.request.Pool, MemberId: ms.id, WaitMs: uint32(assignmentWait.Milliseconds())}
		m.mu.Lock()
		request.AfterRevision = ms.revision
		m.mu.Unlock()
		timeout, assignment := assignmentWait+m.cluster.attemptTimeout, new(v1.Assignment)
		call := &call{method: v1.Pools_AwaitAssignment_FullMethodName, timeout: 2 * timeout, attemptTimeout: timeout, isLongPoll: true}
		err := m.cluster.invoke(ms.lease, call, request, assignment)
		if err == nil {
			failures = 0
			ms.assign(assignment, nil)
			continue
		}
		if errors.Is(err, errMemberGone) {
			notify(ms.news)
		}
		failures++
		m.cluster.sleep(ms.lease, backoff(failures))
	}
}

// assign takes an assignment, and the declines that the cluster had received when it made it.
func (ms *membership) assign(assignment *v1.Assignment, delivered []*v1.Grant) {
	ms.member.mu.Lock()
	defer ms.member.mu.Unlock()
	for _, g := range delivered {
		delete(ms.declined, grantKey{g.Shard, g.Token})
	}
	if assignment.Revision >= ms.revision {
		ms.revision, ms.assigned = assignment.Revision, map[grantKey]bool{}
		for _, g := range assignment.Keep {
			ms.assigned[grantKey{g.Shard, g.Token}] = false
		}
		for _, g := range assignment.Unload {
			ms.assigned[grantKey{g.Shard, g.Token}] = true
		}
	}
	// A release is repeated until an assignment shows that it has arrived.
	maps.DeleteFunc(ms.released, func(key grantKey, _ bool) bool { _, ok := ms.assigned[key]; return !ok })
	maps.DeleteFunc(ms.declined, func(key grantKey, _ bool) bool { return !ms.assigned[key] })
	for key, g := range ms.grants {
		if requested, ok := ms.assigned[key]; !ok {
			g.cancel(ErrLost)
		} else if requested {
			notify(g.wake)
		}
	}
	for key := range ms.assigned {
		if ms.grants[key] == nil && !ms.released[key] {
			ms.accept(key)
		}
	}
}

func (ms *membership) accept(key grantKey) {
	m := ms.member
	if m.staying.Err() != nil || ms.lease.Err() != nil {
		ms.released[key] = true
		notify(ms.news)
		return
	}
	g := &Grant{wake: make(chan struct{}, 1)}
	g.Store = Store{cluster: m.cluster, fence: Fence{m.request.Pool, key.shard, key.token}.message(), raised: new(raisedFences)}
	g.ctx, g.cancel = ms.lease.child()
	if m.shards[key.shard] == nil {
		m.shards[key.shard] = make(chan struct{}, 1)
	}
	ms.grants[key] = g
	m.owning++
	go ms.own(key, g, m.shards[key.shard])
}

func (ms *membership) isRequested(key grantKey) bool {
	ms.member.mu.Lock()
	defer ms.member.mu.Unlock()
	return ms.assigned[key] && !ms.declined[key]
}

func (ms *membership) decline(key grantKey) {
	ms.member.mu.Lock()
	defer ms.member.mu.Unlock()
	ms.declined[key] = true
	notify(ms.news)
}

func (ms *membership) release(key grantKey) {
	m := ms.member
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(ms.grants, key)
	delete(ms.declined, key)
	ms.released[key] = true
	notify(ms.news)
	if m.owning--; m.owning == 0 {
		notify(m.unloaded)
	}
}

func messagesOf(grants map[grantKey]bool) (messages []*v1.Grant) {
	for key := range grants {
		messages = append(messages, key.message())
	}
	return messages
}
