package main

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"maps"
	"slices"
	"sync"

	"evenkeel"
)

func perform(ctx context.Context, r request, on any) (any, error) {
	switch r.Op {
	case "connect":
		return connect(r)
	case "language":
		return "go", nil
	case "cancel":
		if cancel, ok := calls.Load(r.Call); ok {
			cancel.(context.CancelFunc)()
		}
		return nil, nil
	case "close":
		return nil, closeHandle(ctx, on)
	case "lost":
		return on.(interface{ Context() context.Context }).Context().Err() != nil, nil
	case "proclaim":
		return nil, on.(*evenkeel.Leadership).Proclaim(ctx, []byte(r.Value))
	}
	switch on := on.(type) {
	case *evenkeel.Client:
		return onClient(ctx, r, on)
	case *evenkeel.Lock:
		if r.Op == "session" {
			return on.NewSession(evenkeel.WithTTL(r.TTL.duration()))
		}
		return onStore(ctx, r, &on.Store)
	case *evenkeel.KeyLock:
		return onStore(ctx, r, &on.Store)
	case *evenkeel.Leadership:
		return onStore(ctx, r, &on.Store)
	case *evenkeel.Session:
		if r.Op == "delete" {
			return nil, on.Delete(ctx, r.Key)
		}
		return done(on.Put(ctx, r.Key, []byte(r.Value)))
	case *evenkeel.Watch:
		for change, err := range on.Changes(ctx) {
			return object{"key": change.Key, "value": string(change.Value), "deleted": change.Deleted, "cursor": on.Cursor()}, err
		}
	case *evenkeel.Mirror:
		records, err := on.Snapshot()
		contents := object{}
		for _, record := range records {
			contents[record.Key] = string(record.Value)
		}
		return contents, err
	case *observer:
		return on.next(ctx)
	case *member:
		return on.owned(), nil
	}
	return nil, fmt.Errorf("no operation %s on %T", r.Op, on)
}

func connect(r request) (any, error) {
	if r.Gateways == nil {
		return evenkeel.New(evenkeel.WithTimeout(r.Timeout.duration()))
	}
	opts := []evenkeel.Option{
		evenkeel.WithGateways(r.Gateways...),
		evenkeel.WithTokenFile(r.TokenFile),
		evenkeel.WithTimeout(r.Timeout.duration()),
	}
	if r.AttemptTimeout != 0 {
		opts = append(opts, evenkeel.WithAttemptTimeout(r.AttemptTimeout.duration()))
	}
	if r.CAFile != "" {
		opts = append(opts, evenkeel.WithTLS(evenkeel.TLS{CAFile: r.CAFile}))
	}
	if r.Fence != "" {
		fence, err := evenkeel.ParseFence(r.Fence)
		if err != nil {
			return nil, err
		}
		opts = append(opts, evenkeel.WithFence(fence))
	}
	return evenkeel.New(opts...)
}

func closeHandle(ctx context.Context, on any) error {
	switch on := on.(type) {
	case *evenkeel.Client:
		return on.Close()
	case interface{ Unlock(context.Context) error }:
		return on.Unlock(ctx)
	case *evenkeel.Session:
		return on.Close(ctx)
	case *member:
		return on.Leave(ctx)
	case interface{ Close() }:
		on.Close()
	}
	return nil
}

func onClient(ctx context.Context, r request, client *evenkeel.Client) (any, error) {
	ttl, try := evenkeel.WithTTL(r.TTL.duration()), r.Wait != nil && *r.Wait == 0
	if r.Wait != nil && !try {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, r.Wait.duration())
		defer cancel()
	}
	switch {
	case r.Op == "lock" && try:
		return client.TryLock(ctx, r.Name, ttl)
	case r.Op == "lock":
		return client.Lock(ctx, r.Name, ttl)
	case r.Op == "lock_key" && try:
		return client.TryLockKey(ctx, r.Key, ttl)
	case r.Op == "lock_key":
		return client.LockKey(ctx, r.Key, ttl)
	case r.Op == "campaign" && try:
		return client.TryCampaign(ctx, r.Key, []byte(r.Value), ttl)
	case r.Op == "campaign":
		return client.Campaign(ctx, r.Key, []byte(r.Value), ttl)
	case r.Op == "session":
		return client.NewSession(ttl)
	case r.Op == "mirror":
		return client.Mirror(ctx, r.Prefix)
	case r.Op == "observe":
		return observe(client.Observe, r.Key, leader), nil
	case r.Op == "watch_pool":
		return observe(client.WatchPool, r.Pool, func(pool evenkeel.Pool) any { return len(pool.Members) }), nil
	case r.Op == "join":
		return join(ctx, r, client)
	}
	return onStore(ctx, r, &client.Store)
}

func onStore(ctx context.Context, r request, store *evenkeel.Store) (any, error) {
	switch r.Op {
	case "put":
		if r.KeepTTL {
			return done(store.Update(ctx, r.Key, []byte(r.Value)))
		}
		var opts []evenkeel.WriteOption
		if r.TTL != 0 {
			opts = append(opts, evenkeel.WithTTL(r.TTL.duration()))
		}
		if r.IfAbsent {
			opts = append(opts, evenkeel.IfAbsent())
		}
		return done(store.Put(ctx, r.Key, []byte(r.Value), opts...))
	case "delete":
		return done(store.Delete(ctx, r.Key))
	case "get":
		var opts []evenkeel.ReadOption
		if r.Stale {
			opts = append(opts, evenkeel.Stale())
		}
		found, err := store.Get(ctx, r.Key, opts...)
		if errors.Is(err, evenkeel.ErrNotFound) {
			return nil, nil
		}
		return record(&found), err
	case "increment":
		return store.Increment(ctx, r.Key, 1)
	case "touch":
		if r.TTL != 0 {
			return done(store.SetTTL(ctx, r.Key, r.TTL.duration()))
		}
		return done(store.Touch(ctx, r.Key))
	case "batch":
		return batch(ctx, r, store)
	case "list":
		return list(ctx, r, store)
	case "watch":
		var opts []evenkeel.WatchOption
		if r.After != "" {
			opts = append(opts, evenkeel.After(r.After))
		}
		if r.Key != "" {
			return store.WatchKey(ctx, r.Key, opts...)
		}
		return store.Watch(ctx, r.Prefix, opts...)
	}
	return nil, fmt.Errorf("no operation %s on a store", r.Op)
}

func done(_ evenkeel.Result, err error) (any, error) { return nil, err }

func record(r *evenkeel.Record) object {
	if r == nil {
		return nil
	}
	found := object{"key": r.Key, "value": string(r.Value), "ttl_ms": nil}
	if r.TTL != 0 {
		found["ttl_ms"] = r.TTL.Milliseconds()
	}
	return found
}

func batch(ctx context.Context, r request, store *evenkeel.Store) (any, error) {
	var ops []evenkeel.Op
	for _, op := range r.Operations {
		if put, ok := op["put"]; ok {
			ops = append(ops, evenkeel.OpPut(put.Key, []byte(put.Value)))
		} else {
			ops = append(ops, evenkeel.OpGet(op["get"].Key))
		}
	}
	results, err := store.Batch(ctx, ops...)
	var found []object
	for _, result := range results {
		found = append(found, record(result.Record))
	}
	return found, err
}

func list(ctx context.Context, r request, store *evenkeel.Store) (any, error) {
	opts := []evenkeel.ListOption{evenkeel.WithRange(r.Start, r.End), evenkeel.WithPageSize(r.PageSize)}
	if r.KeysOnly {
		opts = append(opts, evenkeel.KeysOnly())
	}
	all := []object{}
	for found, err := range store.List(ctx, r.Prefix, opts...) {
		if err != nil {
			return nil, err
		}
		all = append(all, record(&found))
	}
	return all, nil
}

// An observer hands the items of one loop to many requests.
type observer struct {
	items  chan observed
	cancel context.CancelFunc
}

type observed struct {
	item any
	err  error
}

func leader(l *evenkeel.Leader) any {
	if l == nil {
		return nil
	}
	return object{"value": string(l.Value), "token": l.Token}
}

func observe[T any](loop func(context.Context, string) iter.Seq2[T, error], name string, encode func(T) any) *observer {
	ctx, cancel := context.WithCancel(context.Background())
	o := &observer{make(chan observed), cancel}
	go func() {
		for item, err := range loop(ctx, name) {
			select {
			case o.items <- observed{encode(item), err}:
			case <-ctx.Done():
			}
		}
	}()
	return o
}

func (o *observer) Close() { o.cancel() }

func (o *observer) next(ctx context.Context) (any, error) {
	select {
	case next := <-o.items:
		return next.item, next.err
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

type member struct {
	*evenkeel.Member
	mu     sync.Mutex
	loaded map[int]uint64
}

func join(ctx context.Context, r request, client *evenkeel.Client) (m *member, err error) {
	m = &member{loaded: map[int]uint64{}}
	m.Member, err = client.Join(ctx, r.Pool, r.Shards, evenkeel.Callbacks{
		Load: func(_ context.Context, g *evenkeel.Grant) error {
			m.mu.Lock()
			defer m.mu.Unlock()
			m.loaded[g.Shard()] = g.Token()
			return nil
		},
		Unload: func(_ context.Context, g *evenkeel.Grant) {
			<-g.Context().Done()
			m.mu.Lock()
			defer m.mu.Unlock()
			delete(m.loaded, g.Shard())
		},
	}, evenkeel.WithTTL(r.TTL.duration()))
	return m, err
}

func (m *member) owned() [][2]uint64 {
	m.mu.Lock()
	defer m.mu.Unlock()
	owned := [][2]uint64{}
	for _, shard := range slices.Sorted(maps.Keys(m.loaded)) {
		owned = append(owned, [2]uint64{uint64(shard), m.loaded[shard]})
	}
	return owned
}
