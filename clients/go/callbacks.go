package evenkeel

import (
	"context"
	"reflect"
	"runtime"
)

// Callbacks run the work of a pool's member. Each shard has its own goroutine, so its callbacks never overlap, and none
// delays a heartbeat. They may call the client.
type Callbacks struct {
	// Load takes over a shard, and returns once the work has started. ctx is [Grant.Context], so the work may keep it.
	// After an error the shard goes to another member, without an Unload.
	Load func(ctx context.Context, grant *Grant) error
	// Unload is called after the grant's context has ended, and returns once the work has stopped. The shard then
	// passes on. ctx ends when it may pass on regardless, since the member may have expired. Unload may be nil.
	Unload func(ctx context.Context, grant *Grant)
	// Keep is called when a rebalance, move or drain asks for a shard, and returns true to decline. It may be nil.
	Keep func(grant *Grant) bool
}

// runCallback marks the stack for inCallback.
func runCallback(f func()) { f() }

var runCallbackName = runtime.FuncForPC(reflect.ValueOf(runCallback).Pointer()).Name()

// inCallback reports whether this goroutine runs one of the Callbacks. It must not wait for a member then, which may be
// waiting for it. Close has no context that could tell.
func inCallback() bool {
	stack := make([]uintptr, 64)
	for runtime.Callers(0, stack) == len(stack) {
		stack = make([]uintptr, 2*len(stack))
	}
	frames := runtime.CallersFrames(stack[:runtime.Callers(0, stack)])
	for {
		frame, more := frames.Next()
		if frame.Function == runCallbackName || !more {
			return frame.Function == runCallbackName
		}
	}
}
