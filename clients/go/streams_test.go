package evenkeel

import (
	"context"
	"errors"
	"iter"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	v1 "evenkeel/v1"
	v2 "evenkeel/v2"
	v3 "evenkeel/v3"
)

const shortTimeout = 500 * time.Millisecond

func atLimit(grpc.ServerStream) error {
	refusal, _ := status.New(codes.ResourceExhausted, "too many watchers").WithDetails(
		&errdetails.ErrorInfo{Domain: "evenkeel", Reason: "TOO_MANY_WATCHERS"},
		&errdetails.RetryInfo{RetryDelay: durationpb.New(time.Millisecond)})
	return refusal.Err()
}

func down(grpc.ServerStream) error { return status.Error(codes.Unavailable, "down") }

func allStreams(serve func(grpc.ServerStream) error) handlers {
	return handlers{
		v3.Records_Watch_FullMethodName:     serve,
		v3.Elections_Observe_FullMethodName: serve,
		v1.Pools_WatchPool_FullMethodName:   serve,
	}
}

// lastError reads a stream to its end.
func lastError[T any](items iter.Seq2[T, error]) (err error) {
	for _, err = range items {
	}
	return err
}

func expectLimit(t *testing.T, what string, err error) {
	t.Helper()
	if refused := new(RefusedError); !errors.As(err, &refused) || refused.Reason != "TOO_MANY_WATCHERS" {
		t.Errorf("%s: got %v", what, err)
	}
}

func TestOpeningAStreamFailsAtALimit(t *testing.T) {
	// Only the first attempt meets the limit. An outage follows, which must not hide it.
	var attempts atomic.Int32
	client := fakeClient(t, allStreams(func(s grpc.ServerStream) error {
		if attempts.Add(1) == 1 {
			return atLimit(s)
		}
		return down(s)
	}), WithTimeout(shortTimeout))
	ctx := t.Context()
	for what, open := range map[string]func() error{
		"an observer":            func() error { return lastError(client.Observe(ctx, "key")) },
		"a watch of a pool":      func() error { return lastError(client.WatchPool(ctx, "pool")) },
		"a prefix from a cursor": func() error { _, err := client.Watch(ctx, "", After("1:1")); return err },
		"a key from a cursor":    func() error { _, err := client.WatchKey(ctx, "key", After("1:1")); return err },
		"a key from now":         func() error { _, err := client.WatchKey(ctx, "key"); return err },
	} {
		attempts.Store(0)
		expectLimit(t, what, open())
	}
}

func TestAWatchFromACursorOpensInAnOutage(t *testing.T) {
	var isBack atomic.Bool
	client := fakeClient(t, allStreams(func(s grpc.ServerStream) error {
		if isBack.Load() {
			return atLimit(s)
		}
		return down(s)
	}), WithTimeout(shortTimeout))
	watch, err := client.Watch(t.Context(), "", After("1:1"))
	if err != nil {
		t.Fatal(err)
	}
	isBack.Store(true)
	began := time.Now()
	if expectLimit(t, "the first read", lastError(watch.Changes(t.Context()))); time.Since(began) >= resumeTimeout {
		t.Error("a watch that was never admitted has tried to resume")
	}
}

func TestAWatchReportsALimitThatWasReachedAfterItsTrial(t *testing.T) {
	var hasTried atomic.Bool
	client := fakeClient(t, allStreams(func(s grpc.ServerStream) error {
		if hasTried.Swap(true) {
			return atLimit(s)
		}
		return s.SendMsg(&v2.WatchResponse{PartitionId: 1})
	}), WithTimeout(shortTimeout))
	watch, err := client.WatchKey(t.Context(), "key")
	if err != nil {
		t.Fatal(err)
	}
	began := time.Now()
	if expectLimit(t, "the first read", lastError(watch.Changes(t.Context()))); time.Since(began) >= resumeTimeout {
		t.Error("a watch that was never admitted has tried to resume")
	}
}

func TestAnObserverOutlastsOutagesAndLaterLimits(t *testing.T) {
	var wasAdmitted atomic.Bool
	admitOnce := func(s grpc.ServerStream) error {
		if wasAdmitted.Swap(true) {
			return atLimit(s)
		}
		return s.SendMsg(new(v3.ObserveResponse))
	}
	for what, serve := range map[string]func(grpc.ServerStream) error{"an outage": down, "a later limit": admitOnce} {
		client := fakeClient(t, allStreams(serve), WithTimeout(shortTimeout))
		ctx, cancel := context.WithCancel(t.Context())
		time.AfterFunc(3*shortTimeout, cancel)
		if err := lastError(client.Observe(ctx, "key")); err != context.Canceled {
			t.Errorf("%s: got %v", what, err)
		}
	}
}

func TestAnOlderGatewayIsNamedWithTheRemedy(t *testing.T) {
	bare := status.New(codes.Unimplemented, "")
	detailed, _ := bare.WithDetails(&errdetails.ErrorInfo{Domain: "evenkeel", Reason: "UNKNOWN_METHOD"})
	for _, refusal := range []*status.Status{bare, detailed} {
		refuse := func(grpc.ServerStream) error { return refusal.Err() }
		methods := allStreams(refuse)
		methods[v3.Requests_Stream_FullMethodName] = refuse
		client := fakeClient(t, methods)
		_, ofCall := client.Put(t.Context(), "key", nil)
		for _, err := range []error{ofCall, lastError(client.Observe(t.Context(), "key"))} {
			if !errors.Is(err, ErrTooOld) || err.Error() != "evenkeel: the gateway is older than this client; upgrade the servers first" {
				t.Errorf("got %v", err)
			}
		}
	}
}
