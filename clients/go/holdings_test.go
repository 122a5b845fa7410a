package evenkeel

import (
	"context"
	"errors"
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
