package evenkeel_test

import (
	"context"
	"iter"
	"runtime"
	"strings"
	"testing"
	"time"

	"evenkeel"
)

// It counts the objects and goroutines of the whole process, so it is not parallel.
func TestRepeatedCallsLeaveNoObjectsOrGoroutines(t *testing.T) {
	const rounds = 20
	defer func(rate int) { runtime.MemProfileRate = rate }(runtime.MemProfileRate)
	client, _ := connect(t)
	// On a busy machine, all rounds together may take longer than one wait.
	ctx, cancel := context.WithTimeout(t.Context(), 3*patience)
	defer cancel()
	held, key := t.Name()+".held", t.Name()+"/record"
	session, err := client.NewSession(longTTL)
	ok(t, err)
	lock, err := client.Lock(ctx, held, longTTL)
	ok(t, err)
	leader, err := client.Campaign(ctx, held, nil, longTTL)
	ok(t, err)
	mirror, err := client.Mirror(ctx, key)
	ok(t, err)
	watch, err := client.Watch(ctx, key)
	ok(t, err)
	round := func() {
		for _, store := range []*evenkeel.Store{&client.Store, &lock.Store} {
			ok(t, errOf(store.Increment(lock.Context(), key, 1)))
			ok(t, errOf(store.Get(session.Context(), key)))
			takeOne(t, store.List(ctx, key))
		}
		ok(t, errOf(session.Put(ctx, key, nil)))
		ok(t, session.Delete(ctx, key))
		ok(t, leader.Proclaim(leader.Context(), nil))
		ok(t, mirror.Wait(ctx, func() bool { return errOf(mirror.Get(key)) != nil }))
		takeOne(t, watch.Changes(ctx))
		takeOne(t, client.Observe(ctx, held))
		takeOne(t, client.WatchPool(ctx, held))
		is(t, errOf(client.TryLock(ctx, held)), evenkeel.ErrLocked)
		is(t, errOf(client.TryLockKey(ctx, held)), evenkeel.ErrLocked)
		openAndClose(t, ctx, client)
	}
	round()
	running := runtime.NumGoroutine()
	runtime.MemProfileRate = 1
	for range rounds {
		round()
	}
	until(t, "the objects and goroutines to go", func() bool {
		// An ended lease keeps its timer for a second.
		time.Sleep(time.Second)
		function, objects := largestAllocator()
		t.Log(objects, "objects of", function, "and", runtime.NumGoroutine()-running, "more goroutines")
		return objects < rounds && runtime.NumGoroutine() < running+rounds/2
	})
}

func takeOne[T any](t *testing.T, items iter.Seq2[T, error]) {
	t.Helper()
	for _, err := range items {
		ok(t, err)
		break
	}
}

func openAndClose(t *testing.T, ctx context.Context, client *evenkeel.Client) {
	lock, err := client.Lock(ctx, t.Name(), longTTL)
	ok(t, err)
	ok(t, lock.Unlock(ctx))
	keyLock, err := client.LockKey(ctx, t.Name(), longTTL)
	ok(t, err)
	ok(t, keyLock.Unlock(ctx))
	member, err := client.Join(ctx, t.Name()+".pool", 2, evenkeel.Callbacks{Load: loadNothing}, longTTL)
	ok(t, err)
	ok(t, member.Leave(ctx))
	mirror, err := client.Mirror(ctx, t.Name())
	ok(t, err)
	mirror.Close()
}

// largestAllocator returns the function of the client below which one call stack has allocated the most live objects.
func largestAllocator() (function string, objects int64) {
	runtime.GC()
	runtime.GC()
	var records []runtime.MemProfileRecord
	for count, fits := runtime.MemProfile(nil, false); !fits; count, fits = runtime.MemProfile(records, false) {
		records = make([]runtime.MemProfileRecord, 2*count)
	}
	for _, record := range records {
		frames := runtime.CallersFrames(record.Stack())
		for more := true; more && record.InUseObjects() > objects; {
			var frame runtime.Frame
			// The runtime keeps the entries of its wait queues for reuse.
			if frame, more = frames.Next(); frame.Function == "runtime.acquireSudog" {
				break
			}
			// HTTP/2 keeps the latest headers of each connection, in a table of fixed size.
			if strings.HasSuffix(frame.Function, "grpcutil.EncodeDuration") {
				break
			}
			if strings.HasPrefix(frame.Function, "evenkeel.") {
				function, objects = frame.Function, record.InUseObjects()
			}
		}
	}
	return function, objects
}
