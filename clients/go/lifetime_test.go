package evenkeel_test

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"evenkeel"
)

// The two tests that count goroutines are not parallel.

func TestNoGoroutineOutlivesClose(t *testing.T) {
	client, ctx := connect(t)
	session, err := client.NewSession(longTTL)
	ok(t, err)
	ok(t, errOf(session.Put(ctx, t.Name()+"/session", nil)))
	lock, err := client.Lock(ctx, t.Name(), longTTL)
	ok(t, err)
	mirror, err := client.Mirror(ctx, t.Name())
	ok(t, err)
	ok(t, errOf(client.Join(ctx, t.Name()+".pool", 3, evenkeel.Callbacks{Load: loadNothing}, longTTL)))
	ok(t, errOf(client.Rebalance(ctx)))
	var callers sync.WaitGroup
	for caller := range 16 {
		callers.Go(func() {
			for errOf(client.Put(ctx, fmt.Sprint(t.Name(), "/", caller), nil)) == nil {
			}
		})
	}
	callers.Go(func() {
		for range client.Observe(ctx, t.Name()) {
		}
	})
	until(t, "a write stream", func() bool { return evenkeel.StreamedRequests(client) > 0 })

	ok(t, client.Close())
	callers.Wait()
	ok(t, ctx.Err())
	is(t, context.Cause(lock.Context()), context.Canceled)
	is(t, errOf(mirror.Snapshot()), evenkeel.ErrClosed)
	is(t, errOf(client.NewSession()), evenkeel.ErrClosed)
	until(t, "the goroutines to end", func() bool { return goroutines("\nevenkeel.", "google.golang.org/grpc", "net/http") == 0 })
}

func TestAnAbandonedWatchHoldsNothing(t *testing.T) {
	client, ctx := connect(t)
	start, err := client.WatchKey(ctx, t.Name())
	ok(t, err)
	ok(t, errOf(client.Put(ctx, t.Name(), nil)))
	for range 50 {
		watch, err := client.WatchKey(ctx, t.Name(), evenkeel.After(start.Cursor()))
		ok(t, err)
		for _, err := range watch.Changes(ctx) {
			ok(t, err)
			until(t, "one stream", func() bool { return evenkeel.OpenWatches(client) == 1 })
			break
		}
	}
	until(t, "no stream", func() bool {
		return evenkeel.OpenWatches(client) == 0 && goroutines("\nevenkeel.subscribe", "\nevenkeel.receive") == 0
	})
}

func TestCloseReturnsInAnOutage(t *testing.T) {
	t.Parallel()
	proxy := newProxy(t, "127.0.0.1:0")
	client, ctx := connect(t, proxy.option(), evenkeel.WithTimeout(time.Second))
	ok(t, errOf(client.Lock(ctx, t.Name(), longTTL)))
	ok(t, errOf(client.LockKey(ctx, t.Name(), longTTL)))
	ok(t, errOf(client.Mirror(ctx, t.Name())))
	proxy.freeze()
	closed := make(chan error)
	go func() { closed <- client.Close() }()
	is(t, receive(t, closed), evenkeel.ErrOutcomeUnknown)
}

func TestCallbacksMayCallTheClient(t *testing.T) {
	t.Parallel()
	for name, stop := range map[string]func(*evenkeel.Client, *evenkeel.Member) error{
		"leave": func(_ *evenkeel.Client, member *evenkeel.Member) error { return member.Leave(context.Background()) },
		"close": func(client *evenkeel.Client, _ *evenkeel.Member) error { return client.Close() },
	} {
		client, ctx := connect(t)
		pool, joined, results := t.Name()+"."+name, make(chan *evenkeel.Member, 1), make(chan error, 2)
		member, err := client.Join(ctx, pool, 1, evenkeel.Callbacks{
			Load: func(ctx context.Context, grant *evenkeel.Grant) error {
				lock, err := client.Lock(ctx, pool+".lock", longTTL)
				if err == nil {
					err = errors.Join(errOf(grant.Put(ctx, pool, nil)), lock.Unlock(ctx))
				}
				results <- errors.Join(err, stop(client, <-joined))
				return nil
			},
			Unload: func(ctx context.Context, grant *evenkeel.Grant) { results <- errOf(grant.Delete(ctx, pool)) },
		}, longTTL)
		ok(t, err)
		joined <- member
		ok(t, receive(t, results))
		ok(t, receive(t, results))
		receive(t, member.Done())
		ok(t, member.Err())
	}
}

func TestBlockedCallbacksStopNoRenewal(t *testing.T) {
	t.Parallel()
	const ttl = 24 * time.Second
	client, ctx := connect(t)
	lock, err := client.LockKey(ctx, t.Name(), evenkeel.WithTTL(ttl))
	ok(t, err)
	loading := make(chan *evenkeel.Grant, 2)
	load := func(ctx context.Context, grant *evenkeel.Grant) error { loading <- grant; <-ctx.Done(); return nil }
	ok(t, errOf(client.Join(ctx, t.Name(), 2, evenkeel.Callbacks{Load: load}, evenkeel.WithTTL(ttl), evenkeel.WithMaxLoads(1))))
	grant := receive(t, loading)

	// A loop over a watch blocks too, until a record with the same TTL has expired.
	watch, err := client.WatchKey(ctx, t.Name()+".clock")
	ok(t, err)
	ok(t, errOf(client.Put(ctx, t.Name()+".clock", nil, evenkeel.WithTTL(ttl))))
	for change, err := range watch.Changes(ctx) {
		if ok(t, err); change.Expired {
			break
		}
		until(t, "the expiry", func() bool {
			time.Sleep(time.Second)
			return errors.Is(errOf(client.Get(ctx, change.Key)), evenkeel.ErrNotFound)
		})
	}
	ok(t, errors.Join(context.Cause(lock.Context()), context.Cause(grant.Context()), errOf(lock.Get(ctx, t.Name()))))
	if len(loading) > 0 {
		t.Error("two loads have run at once")
	}
}

func TestAnInterruptedAcquisitionLeavesNoLock(t *testing.T) {
	t.Parallel()
	type unlocker interface{ Unlock(context.Context) error }
	client, ctx := connect(t)
	seed := rand.Uint64()
	t.Log("seed", seed)
	random := rand.New(rand.NewPCG(seed, 0))
	for _, lock := range []func(context.Context) (unlocker, error){
		func(ctx context.Context) (unlocker, error) { return client.Lock(ctx, t.Name(), longTTL) },
		func(ctx context.Context) (unlocker, error) { return client.LockKey(ctx, t.Name(), longTTL) },
	} {
		took := time.Millisecond
		for range 15 {
			interrupted, cancel := context.WithCancel(ctx)
			time.AfterFunc(time.Duration(random.Int64N(int64(took))), cancel)
			if held, err := lock(interrupted); err == nil {
				ok(t, held.Unlock(ctx))
			} else {
				is(t, err, context.Canceled)
			}
			began := time.Now()
			held, err := lock(ctx)
			ok(t, err)
			took = time.Since(began)
			ok(t, held.Unlock(ctx))
		}
	}
}

func TestALostLeaseEndsItsContext(t *testing.T) {
	t.Parallel()
	proxy := newProxy(t, "127.0.0.1:0")
	client, ctx := connect(t, proxy.option(), evenkeel.WithTimeout(time.Second))
	short := evenkeel.WithTTL(6 * time.Second)
	lock, err := client.Lock(ctx, t.Name(), short)
	ok(t, err)
	leadership, err := client.Campaign(ctx, t.Name(), nil, short)
	ok(t, err)
	proxy.freeze()
	for _, lease := range []context.Context{lock.Context(), leadership.Context()} {
		derived, cancel := context.WithCancel(lease)
		receive(t, derived.Done())
		is(t, context.Cause(derived), evenkeel.ErrLost)
		cancel()
	}
}

func TestALoopEndsWithItsContextAndLosesNothing(t *testing.T) {
	t.Parallel()
	client, ctx := connect(t)
	watch, err := client.WatchKey(ctx, t.Name())
	ok(t, err)
	put := evenkeel.OpPut(t.Name(), nil)
	ok(t, errOf(client.Batch(ctx, put, put, put)))
	for version := uint64(1); version <= 3; version++ {
		if change := cancelAfterFirst(t, ctx, watch.Changes); change.Version != version {
			t.Fatalf("got version %d, want %d", change.Version, version)
		}
	}
	ok(t, errOf(client.Put(ctx, t.Name()+"/second", nil)))
	cancelAfterFirst(t, ctx, func(ctx context.Context) iter.Seq2[evenkeel.Record, error] { return client.List(ctx, t.Name()) })
}

// cancelAfterFirst returns a loop's first item, and checks that only the cancellation follows.
func cancelAfterFirst[T any](t *testing.T, ctx context.Context, loop func(context.Context) iter.Seq2[T, error]) T {
	t.Helper()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	next, stop := iter.Pull2(loop(ctx))
	defer stop()
	first, err, _ := next()
	ok(t, err)
	cancel()
	_, err, _ = next()
	is(t, err, context.Canceled)
	return first
}

func TestALockIsReleasedWithItsOwnContext(t *testing.T) {
	t.Parallel()
	client, ctx := connect(t)
	derived := func(ctx context.Context) context.Context {
		ctx, cancel := context.WithTimeout(ctx, patience)
		t.Cleanup(cancel)
		return ctx
	}
	for _, own := range []func(context.Context) context.Context{func(ctx context.Context) context.Context { return ctx }, derived} {
		lock, err := client.TryLock(ctx, t.Name(), longTTL)
		ok(t, err)
		ok(t, lock.Unlock(own(lock.Context())))
		keyLock, err := client.TryLockKey(ctx, t.Name(), longTTL)
		ok(t, err)
		ok(t, keyLock.Unlock(own(keyLock.Context())))
		is(t, errOf(client.Get(ctx, t.Name())), evenkeel.ErrNotFound)
	}
}

func TestADeferredReleaseWaitsAfterItsContextHasEnded(t *testing.T) {
	t.Parallel()
	client, ctx := connect(t)
	cancelled, cancel := context.WithCancel(context.Background())
	cancel()
	expired, cancel := context.WithTimeout(ctx, 0)
	defer cancel()
	for _, ended := range []context.Context{cancelled, expired} {
		member, err := client.Join(ctx, t.Name(), 1, evenkeel.Callbacks{Load: loadNothing}, longTTL)
		ok(t, err)
		ok(t, member.Leave(ended))
		if pool, err := client.Pool(ctx, t.Name()); err != nil || len(pool.Members) > 0 {
			t.Fatalf("the member has not left: %+v, %v", pool, err)
		}
		leadership, err := client.TryCampaign(ctx, t.Name(), nil, longTTL)
		ok(t, err)
		ok(t, leadership.Resign(ended))
		is(t, errOf(client.Get(ctx, t.Name())), evenkeel.ErrNotFound)
	}
}
