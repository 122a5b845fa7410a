package evenkeel_test

import (
	"context"
	"errors"
	"log/slog"
	"testing"
	"time"

	"evenkeel"
	evenkeelv3 "evenkeel/v3"
)

func TestAMemberDeclinesOrHandsOver(t *testing.T) {
	t.Parallel()
	client, ctx := connect(t)
	unloaded := make(chan *evenkeel.Grant, 2)
	first, err := client.Join(ctx, t.Name(), 2, evenkeel.Callbacks{
		Load:   loadNothing,
		Keep:   func(grant *evenkeel.Grant) bool { return grant.Shard() == 0 },
		Unload: func(_ context.Context, grant *evenkeel.Grant) { unloaded <- grant },
	}, longTTL, evenkeel.WithName("first"), evenkeel.WithInfo("here"))
	ok(t, err)
	until(t, "both shards", func() bool { return len(first.Owned()) == 2 })
	second, err := client.Join(ctx, t.Name(), 2, evenkeel.Callbacks{Load: loadNothing}, longTTL)
	ok(t, err)

	if output, _ := cli("pools", "drain", t.Name(), "first").CombinedOutput(); len(first.Owned()) != 1 {
		t.Fatalf("it owns %d shards after:\n%s", len(first.Owned()), output)
	}
	until(t, "the handover", func() bool { return len(second.Owned()) == 1 })
	old, next := receive(t, unloaded), second.Owned()[0]
	is(t, context.Cause(old.Context()), context.Canceled)
	pool, err := client.Pool(ctx, t.Name())
	if err != nil || pool.Members[0].ID != first.ID() || pool.Members[0].Info != "here" || pool.Members[1].Owns[1] != next.Token() {
		t.Fatal(pool, err)
	}

	// The new owner's read shuts the old one out.
	ok(t, errOf(old.Put(ctx, t.Name(), nil)))
	ok(t, errOf(next.Get(ctx, t.Name())))
	is(t, errOf(old.Put(ctx, t.Name(), nil)), evenkeel.ErrFenced)
}

func TestAShardThatFailsToLoadGoesToAnotherMember(t *testing.T) {
	t.Parallel()
	client, ctx := connect(t)
	failed := make(chan struct{}, 1000)
	ok(t, errOf(client.Join(ctx, t.Name(), 1, evenkeel.Callbacks{
		Load:   func(context.Context, *evenkeel.Grant) error { failed <- struct{}{}; return errors.New("no disk \xff") },
		Unload: func(context.Context, *evenkeel.Grant) { t.Error("a shard that was never loaded is unloaded") },
	}, longTTL)))
	receive(t, failed)
	second, err := client.Join(ctx, t.Name(), 1, evenkeel.Callbacks{Load: loadNothing}, longTTL)
	ok(t, err)
	until(t, "the handover", func() bool { return len(second.Owned()) == 1 })
}

func TestAnEvictedMemberUnloadsAndJoinsAgain(t *testing.T) {
	t.Parallel()
	client, ctx := connect(t)
	member, err := client.Join(ctx, t.Name(), 1, evenkeel.Callbacks{Load: loadNothing}, longTTL, evenkeel.WithName("evicted"))
	ok(t, err)
	until(t, "the shard", func() bool { return len(member.Owned()) == 1 })
	id, grant := member.ID(), member.Owned()[0]
	output, _ := cli("pools", "evict", t.Name(), "evicted").CombinedOutput()
	t.Logf("%s", output)
	receive(t, grant.Context().Done())
	is(t, context.Cause(grant.Context()), evenkeel.ErrLost)
	until(t, "the shard again", func() bool { return member.ID() != id && len(member.Owned()) == 1 })
}

func TestAHeldLockIsReported(t *testing.T) {
	t.Parallel()
	client, ctx := connect(t)
	is(t, errOf(client.Pool(ctx, t.Name())), evenkeel.ErrNotFound)
	ok(t, errOf(client.TryLock(ctx, t.Name(), longTTL, evenkeel.WithoutFencing())))
	ok(t, errOf(client.TryLockKey(ctx, t.Name(), longTTL)))
	is(t, errOf(client.TryLock(ctx, t.Name(), longTTL)), evenkeel.ErrLocked)
	is(t, errOf(client.TryCampaign(ctx, t.Name(), nil, longTTL)), evenkeel.ErrLocked)
	until(t, "a wait that sees the holder", func() bool {
		short, cancel := context.WithTimeout(ctx, 300*time.Millisecond)
		defer cancel()
		_, err := client.LockKey(short, t.Name(), longTTL)
		is(t, err, context.DeadlineExceeded)
		return errors.Is(err, evenkeel.ErrLocked)
	})
}

// A restore affects the whole cluster, so this test is not parallel.
func TestWaitersOutlastARestore(t *testing.T) {
	client, ctx := connect(t)
	holder, err := client.Lock(ctx, t.Name(), longTTL)
	ok(t, err)
	conn, authorized := dial(t, ctx)
	backups := evenkeelv3.NewBackupsClient(conn)
	until(t, "the holder's eviction", func() bool {
		begun, err := backups.BeginRestore(authorized, &evenkeelv3.BeginRestoreRequest{RestoreId: 1})
		if holder.Context().Err() != nil {
			ok(t, holder.Unlock(ctx))
		}
		return err == nil && begun.OwnedShards == 0
	})
	is(t, context.Cause(holder.Context()), evenkeel.ErrLost)

	retried, acquired := make(chan struct{}, 1000), make(chan error, 2)
	log := slog.NewTextHandler(writerFunc(func(line []byte) (int, error) { retried <- struct{}{}; return len(line), nil }), nil)
	waiter, _ := connect(t, evenkeel.WithTimeout(time.Second), evenkeel.WithLogger(slog.New(log)))
	go func() { acquired <- errOf(waiter.Lock(t.Context(), t.Name(), longTTL)) }()
	go func() { acquired <- errOf(waiter.LockKey(t.Context(), t.Name(), longTTL)) }()
	receive(t, retried)
	receive(t, retried)
	if len(acquired) > 0 {
		t.Errorf("a wait has ended during the restore: %v", <-acquired)
	}
	until(t, "the end of the restore", func() bool {
		return errOf(backups.EndRestore(authorized, &evenkeelv3.EndRestoreRequest{RestoreId: 1})) == nil
	})
	ok(t, receive(t, acquired))
	ok(t, receive(t, acquired))
}
