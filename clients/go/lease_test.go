package evenkeel

import (
	"context"
	"testing"
	"time"
)

func TestALeaseThatHasRunOutSaysSoBeforeItsTimerFires(t *testing.T) {
	l := newLease(t.Context())
	child, cancel := l.child()
	defer cancel(nil)
	// As after a pause of the process: the end has passed, and no timer has run.
	l.end = now()
	l.endAt(now().add(time.Hour))
	if context.Cause(l) != ErrLost {
		t.Errorf("a late renewal has revived the lease")
	}

	l = newLease(t.Context())
	other, cancel := l.child()
	defer cancel(nil)
	l.end = now()
	for _, ctx := range []context.Context{child, other} {
		if ctx.Err() == nil || context.Cause(ctx) != ErrLost {
			t.Errorf("got %v with the cause %v", ctx.Err(), context.Cause(ctx))
		}
	}
}
