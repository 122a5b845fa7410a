package evenkeel

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	v2 "evenkeel/v2"
	v3 "evenkeel/v3"
)

const kib = 1 << 10

func second(n int) time.Duration { return time.Duration(n) * time.Second }

func TestTheBudgetFollowsResults(t *testing.T) {
	refused := func(reason string) *failure {
		return &failure{code: codes.ResourceExhausted, fromEvenkeel: true, reason: reason}
	}
	shed, timeout := refused("BROKER_OVERLOADED"), &failure{code: codes.DeadlineExceeded}
	// Each attempt costs 8 KiB, and runs from second 20 to second 21.
	for _, c := range []struct {
		name          string
		before, after budget
		result        *failure
	}{
		{"an overloaded broker", budget{800 * kib, 0, 0}, budget{792 * kib, 400 * kib, second(21)}, shed},
		{"a full gateway", budget{800 * kib, 0, 0}, budget{792 * kib, 400 * kib, second(21)}, refused("TOO_MANY_IN_FLIGHT")},
		{"a timeout", budget{800 * kib, 0, 0}, budget{792 * kib, 400 * kib, second(21)}, timeout},
		{"a full disk", budget{800 * kib, 0, 0}, budget{792 * kib, 0, 0}, refused("DISK_FULL")},
		{"a cancelled call", budget{800 * kib, 0, 0}, budget{792 * kib, 0, 0}, &failure{code: codes.Canceled}},
		{"a lower budget", budget{800 * kib, 400 * kib, second(19)}, budget{792 * kib, 200 * kib, second(21)}, shed},
		{"a higher budget", budget{200 * kib, 400 * kib, second(19)}, budget{192 * kib, 100 * kib, second(21)}, shed},
		{"a lifted budget", budget{800 * kib, 100 * kib, second(11)}, budget{792 * kib, 400 * kib, second(21)}, shed},
		{"the floor", budget{65 * kib, 0, 0}, budget{57 * kib, 64 * kib, second(21)}, shed},
		{"little in flight", budget{64 * kib, 0, 0}, budget{56 * kib, 0, 0}, shed},
		{"an earlier attempt", budget{800 * kib, 400 * kib, second(20) + 1}, budget{792 * kib, 400 * kib, second(20) + 1}, shed},
		{"a late success", budget{800 * kib, 0, 0}, budget{792 * kib, 400 * kib, second(21)}, nil},
		{"a success", budget{800 * kib, 400 * kib, second(19)}, budget{792 * kib, 401 * kib, second(19)}, nil},
	} {
		b := c.before
		if halved := b.end(second(20), second(21), 8*kib, c.result, c.name == "a late success"); b != c.after || halved != (b.halvedAt == second(21)) {
			t.Errorf("%s: got %+v and %t, want %+v", c.name, b, halved, c.after)
		}
	}
}

func TestAnAttemptBeginsBelowTheBudget(t *testing.T) {
	for before, begins := range map[budget]bool{
		{1 << 30, 0, 0}:                        true,
		{100*kib - 1, 100 * kib, second(19)}:   true,
		{100 * kib, 100 * kib, second(19)}:     false,
		{100 * kib, 100 * kib, second(10) + 1}: false,
		{100 * kib, 100 * kib, second(10)}:     true,
	} {
		b := before
		if got := b.begin(second(20), 1<<20); got != begins || (b.inFlight == before.inFlight+1<<20) != begins {
			t.Errorf("%+v: got %t and %+v", before, got, b)
		}
	}
}

func TestAttemptsWaitInOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		q := &admission{head: make(chan struct{}, 1), changed: make(chan struct{}, 1)}
		q.budget = budget{budgetMin, budgetMin, uptime() + time.Hour}
		results := make(chan string, 4)
		enter := func(ctx context.Context, name string, left time.Duration) {
			go func() { results <- fmt.Sprint(name, " ", q.enter(ctx, t.Context(), budgetMin, time.Now().Add(left))) }()
			synctest.Wait()
		}
		expect := func(want string) {
			t.Helper()
			if synctest.Wait(); len(results) != 1 {
				t.Fatalf("%d attempts have stopped waiting, want only %q", len(results), want)
			}
			if got := <-results; got != want {
				t.Errorf("got %q, want %q", got, want)
			}
		}
		cancelled, cancel := context.WithCancel(t.Context())
		enter(t.Context(), "hurried", 4*time.Second)
		enter(t.Context(), "first", time.Hour)
		enter(cancelled, "cancelled", time.Hour)
		enter(t.Context(), "second", time.Hour)
		time.Sleep(2*time.Second - time.Nanosecond)
		cancel()
		expect("cancelled false")
		time.Sleep(time.Nanosecond)
		expect("hurried false")
		for _, want := range []string{"first true", "second true"} {
			q.leave(uptime(), uptime(), budgetMin, &failure{code: codes.Canceled}, false)
			expect(want)
		}
	})
}

func TestOnlyGetsListsAndWritesWaitForTheBudget(t *testing.T) {
	client := fakeClient(t, handlers{
		v3.Records_Write_FullMethodName: func(s grpc.ServerStream) error {
			return s.SendMsg(&v3.WriteResponse{Results: []*v3.OperationResult{{}}})
		},
		v3.Records_Release_FullMethodName: func(s grpc.ServerStream) error { return s.SendMsg(new(v3.SessionResponse)) },
	}, WithTimeout(time.Second))
	client.cluster.admission.budget = budget{budgetMin, budgetMin, uptime() + time.Hour}

	_, get := client.Get(t.Context(), "key")
	_, page := client.Page(t.Context(), "", nil)
	_, put := client.Put(t.Context(), "key", nil)
	for _, err := range []error{get, page, put} {
		if refused := new(RefusedError); !errors.As(err, &refused) || refused.Reason != "TOO_MANY_IN_FLIGHT" {
			t.Errorf("got %v", err)
		}
	}
	repeated := &call{method: v2.Records_Write_FullMethodName, isCounted: true, doubt: &doubt{since: now()}}
	if err := client.cluster.invoke(t.Context(), repeated, new(v3.WriteRequest), new(v3.WriteResponse)); !errors.Is(err, ErrOutcomeUnknown) {
		t.Errorf("a write in doubt: %v", err)
	}
	lock, err := client.TryLockKey(t.Context(), "lock")
	if err == nil {
		err = lock.Unlock(t.Context())
	}
	if err != nil {
		t.Errorf("a lock: %v", err)
	}
}
