package evenkeel

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

func TestALargeWriteWaitsForASlotOnlyWhileItHasTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		writes := newLargeWrites(1)
		admit := func(timeout time.Duration) func() {
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			defer cancel()
			return writes.admit(ctx, nil)
		}
		began, freeFirst := time.Now(), admit(time.Minute)
		if admit(time.Second) != nil || time.Since(began) != time.Second/2 {
			t.Error("a write with a second should give up after half of it")
		}
		if admit(time.Minute) == nil || time.Since(began) != largeSlotFor {
			t.Error("a slow write should pass its slot on")
		}
		if freeFirst(); len(writes.slots) != 1 {
			t.Error("a slot was freed twice")
		}
		writes.noteShed(time.Now())
		if admit(time.Minute) == nil || admit(time.Minute) != nil {
			t.Error("under overload, a slow write should keep its slot")
		}
		if admit(time.Minute) == nil {
			t.Error("the overload should have ended")
		}
	})
}
