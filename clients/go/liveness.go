package evenkeel

import (
	"cmp"
	"context"
	"sync"
	"time"
)

const (
	// Each of the three steps of a probe takes this long, plus the link's response time.
	probeStepMin = 200 * time.Millisecond
	// The response time of a link that has had no response.
	firstResponseTime = 100 * time.Millisecond
)

// A liveness finds out that a gateway's machine has fallen silent, long before an attempt times out. A late response
// proves nothing: the call may wait for a leader, and the gateway may be distant or overloaded. A gateway is silent only
// if it also leaves a health check unanswered, while a new connection leads to one that serves.
type liveness struct {
	mu sync.Mutex
	// Silence counts from heardAt, an uptime. It only grows, and is in the future while a large request may be on its way.
	heardAt time.Duration
	// step is 0 until an attempt has succeeded.
	step time.Duration
	// waiting counts the attempts that end with silent.
	waiting      int
	waitingSince time.Duration
	// silent is nil unless a goroutine watches the link. It ends when that finds the gateway silent.
	silent context.Context
}

func (v *liveness) heard(at time.Duration) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.heardAt = max(v.heardAt, at)
}

func (v *liveness) succeededAfter(took time.Duration) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.step = probeStepMin + took
}

// beginWait returns a context that ends if the gateway falls silent. endWait must follow.
func (c *cluster) beginWait(l *link, next string) context.Context {
	v := &l.liveness
	v.mu.Lock()
	defer v.mu.Unlock()
	v.waiting++
	if v.waiting == 1 {
		v.waitingSince = uptime()
	}
	if v.silent == nil {
		silent, declare := context.WithCancel(context.Background())
		v.silent = silent
		c.spawn(func() { c.watchLink(l, route{next, l.purpose}, declare) })
	}
	return v.silent
}

func (v *liveness) endWait() {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.waiting--
}

// watchLink runs until no attempt waits, or the gateway is silent.
func (c *cluster) watchLink(l *link, next route, declare func()) {
	v := &l.liveness
	for isSilent := false; c.ctx.Err() == nil; {
		v.mu.Lock()
		if isSilent || v.waiting == 0 {
			v.silent = nil
			v.mu.Unlock()
			declare()
			return
		}
		heardAt := v.heardAt
		step := cmp.Or(v.step, probeStepMin+firstResponseTime)
		left := max(heardAt, v.waitingSince) + step - uptime()
		v.mu.Unlock()
		if left > 0 {
			c.sleep(c.ctx, min(left, probeStepMin))
		} else {
			isSilent = c.probe(l, next, heardAt, step)
		}
	}
}

// probe reports whether the gateway is silent. The connection that has shown it then becomes that of the next route.
func (c *cluster) probe(l *link, next route, heardAt time.Duration, step time.Duration) bool {
	unanswered, answered := context.WithCancel(c.ctx)
	c.spawn(func() {
		defer answered()
		c.check(c.ctx, l.conn)
		l.liveness.heard(uptime())
	})
	if !c.sleep(unanswered, step) {
		return false
	}
	conn := c.dialServing(unanswered, next.address, l.tls)
	// After a stall of this process or of its network, both gateways respond at about the same time.
	if conn != nil && c.sleep(unanswered, step) && l.liveness.isUnheardSince(heardAt) {
		// The watches' connection probably leads to the same machine, and a watch would take long to find that out.
		c.links.forget(route{l.address, forWatches})
		c.links.replace(next, nil, l.tls, conn)
		return true
	}
	if conn != nil {
		conn.Close()
	}
	<-unanswered.Done()
	return false
}

func (v *liveness) isUnheardSince(at time.Duration) bool {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.heardAt == at
}
