package evenkeel

import (
	"context"
	"iter"
	"time"

	"google.golang.org/protobuf/proto"

	v1 "evenkeel/v1"
)

// A Pool says who is in a pool, and who owns what.
type Pool struct {
	Name            string
	Shards, Unowned int
	// Revision grows when a member or an owner changes.
	Revision  uint64
	Automatic bool
	// Members are in the order in which they joined.
	Members []PoolMember
}

// A PoolMember is a member as others see it.
type PoolMember struct {
	ID, Name, Info string
	// Owns has the token of each of its shards.
	Owns map[int]uint64
	// Unloading has the shards that it has been asked for.
	Unloading []int
	Leaving   bool
	TTL       time.Duration
}

// Pool returns a pool, or an error that matches [ErrNotFound].
func (c *Client) Pool(ctx context.Context, name string) (Pool, error) {
	if err := checkText("BAD_POOL_NAME", name); err != nil {
		return Pool{}, err
	}
	pool, err := first[v1.Pool](ctx, c.cluster, poolSubscription(name))
	return poolOf(pool), err
}

// WatchPool yields a pool now, and after it has changed. It resumes as [Watch.Changes] does. At a gateway's limit it
// fails as [Store.Observe] does.
func (c *Client) WatchPool(ctx context.Context, name string) iter.Seq2[Pool, error] {
	return func(yield func(Pool, error) bool) {
		if err := checkText("BAD_POOL_NAME", name); err != nil {
			yield(Pool{}, err)
			return
		}
		for pool, err := range subscribe[v1.Pool](ctx, c.cluster, poolSubscription(name)) {
			if !yield(poolOf(pool), err) {
				return
			}
		}
	}
}

func poolSubscription(name string) subscription {
	request := func() proto.Message { return &v1.WatchPoolRequest{Pool: name} }
	return subscription{method: v1.Pools_WatchPool_FullMethodName, request: request, resumeTimeout: resumeTimeout, quiet: true}
}

func poolOf(p *v1.Pool) Pool {
	pool := Pool{
		Name:      p.GetName(),
		Shards:    int(p.GetShards()),
		Unowned:   int(p.GetUnowned()),
		Revision:  p.GetRevision(),
		Automatic: p.GetAutomatic(),
	}
	for _, m := range p.GetMembers() {
		member := PoolMember{
			ID:      m.MemberId,
			Name:    m.Name,
			Info:    m.Info,
			Owns:    map[int]uint64{},
			Leaving: m.Leaving,
			TTL:     time.Duration(m.TimeoutMs) * time.Millisecond,
		}
		for _, g := range m.Owns {
			member.Owns[int(g.Shard)] = g.Token
		}
		for _, shard := range m.Unloading {
			member.Unloading = append(member.Unloading, int(shard))
		}
		pool.Members = append(pool.Members, member)
	}
	return pool
}
