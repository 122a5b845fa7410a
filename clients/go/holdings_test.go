package evenkeel

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"testing"
	"time"
)

func TestReleasesShareOneTimeoutUntilACallSucceeds(t *testing.T) {
	const timeout = 2 * time.Second
	client, err := New(WithTimeout(timeout))
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	c := client.cluster
	isShortened := func() bool {
		began := time.Now()
		ctx, cancel := c.releaseTimeout(context.Background())
		defer cancel()
		deadline, _ := ctx.Deadline()
		return time.Until(deadline) <= time.Second && deadline.Sub(began) >= time.Second
	}
	if err := c.release(context.Background(), &holding{release: func() {}}); !errors.Is(err, ErrOutcomeUnknown) {
		t.Fatalf("a release that never ends has returned %v", err)
	}
	if !isShortened() {
		t.Error("the next release does not get one second")
	}
	if err := c.retry(t.Context(), new(call), c.gateways, func(*attempt) *failure { return nil }); err != nil || c.releaseWaits.Load() != 0 {
		t.Errorf("a success has not restored the timeout: %v", err)
	}
}

func TestOverdueReleasesAreBoundedAndEndWithTheClient(t *testing.T) {
	client, err := New(WithLogger(slog.New(slog.DiscardHandler)))
	if err != nil {
		t.Fatal(err)
	}
	var releases, repeating sync.WaitGroup
	repeating.Add(overdueReleasesMax)
	for range overdueReleasesMax {
		releases.Go(func() {
			isFirst := true
			client.cluster.persist(func(context.Context) error {
				if !isFirst {
					repeating.Done()
					<-client.cluster.ctx.Done()
				}
				isFirst = false
				return ErrUnavailable
			})
		})
	}
	repeating.Wait()
	calls := 0
	err = client.cluster.persist(func(context.Context) error { calls++; return ErrUnavailable })
	if !errors.Is(err, ErrUnavailable) || calls != 1 {
		t.Errorf("a release beyond the limit was tried %d times: %v", calls, err)
	}
	client.Close()
	releases.Wait()
	if left := client.cluster.holdings.overdue.Load(); left != 0 {
		t.Errorf("%d releases still count", left)
	}
}
