package evenkeel

import (
	"cmp"
	"context"
	"errors"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	v2 "evenkeel/v2"
	v3 "evenkeel/v3"
)

func found(value string) *v2.GetResponse {
	return &v2.GetResponse{Record: &v2.Record{Value: []byte(value)}}
}

// burstClient returns a client that acts as in a burst, so that even its first request waits for the stream. Its
// gateway answers a single get with the value "call". It answers a single write too, and passes it to the channel.
func burstClient(t *testing.T, serve func(grpc.ServerStream) error, opts ...Option) (*Client, <-chan *v3.WriteRequest) {
	writes := make(chan *v3.WriteRequest, 10)
	client := fakeClient(t, handlers{
		v3.Requests_Stream_FullMethodName: serve,
		v2.Records_Get_FullMethodName:     func(s grpc.ServerStream) error { return s.SendMsg(found("call")) },
		v3.Records_Write_FullMethodName: func(s grpc.ServerStream) error {
			request := new(v3.WriteRequest)
			s.RecvMsg(request)
			writes <- request
			return s.SendMsg(&v3.WriteResponse{Results: []*v3.OperationResult{{}}})
		},
	}, opts...)
	expectValue(t, client, "key", "call")
	AddCallers(client, burstThreshold)
	return client, writes
}

func isEmpty(request *v3.StreamedRequest) bool { return request.Get == nil && request.RequestId == nil }

// open answers the check with which a stream begins.
func open(s grpc.ServerStream) {
	s.RecvMsg(new(v3.StreamedRequests))
	s.SendMsg(&v3.StreamedResponses{Responses: []*v3.StreamedResponse{{Tag: checkTag}}})
}

func sharedOf(client *Client) *sharedStream {
	return &client.cluster.links.current[route{client.cluster.gateways.addresses[0], forCalls}].shared
}

// answering answers each empty request, and each other with the function's result, unless that is nil.
func answering(answer func(context.Context, *v3.StreamedRequest) *v3.StreamedResponse) func(grpc.ServerStream) error {
	return func(s grpc.ServerStream) error {
		for {
			message := new(v3.StreamedRequests)
			if err := s.RecvMsg(message); err != nil {
				return err
			}
			for _, request := range message.Requests {
				response := new(v3.StreamedResponse)
				if !isEmpty(request) {
					response = answer(s.Context(), request)
				}
				if response != nil {
					response.Tag = request.Tag
					s.SendMsg(&v3.StreamedResponses{Responses: []*v3.StreamedResponse{response}})
				}
			}
		}
	}
}

// answeringHeader answers each get with a header of its stream.
func answeringHeader(name string) func(grpc.ServerStream) error {
	return answering(func(ctx context.Context, _ *v3.StreamedRequest) *v3.StreamedResponse {
		values := append(metadata.ValueFromIncomingContext(ctx, name), "")
		return &v3.StreamedResponse{Result: &v3.StreamedResponse_Found{Found: found(values[0])}}
	})
}

func expectValue(t *testing.T, client *Client, key, want string) {
	t.Helper()
	if record, err := client.Get(t.Context(), key); err != nil || string(record.Value) != want {
		t.Errorf("got %q and %v, want %q", record.Value, err, want)
	}
}

func TestTheStreamIsOptionalAndClosesWhenIdle(t *testing.T) {
	var ended atomic.Int32
	client, _ := burstClient(t, func(s grpc.ServerStream) error {
		defer ended.Add(1)
		return answeringHeader("evenkeel-optional-stream")(s)
	})
	for streams := range int32(2) {
		expectValue(t, client, "key", "true")
		eventually(t, "the end of the stream", func() bool { return ended.Load() > streams })
	}
}

func TestARefusedStreamIsNotAskedForAgainAtOnce(t *testing.T) {
	var asked atomic.Int32
	client, _ := burstClient(t, func(grpc.ServerStream) error {
		asked.Add(1)
		return status.Error(codes.Unimplemented, "")
	})
	for range 3 {
		expectValue(t, client, "key", "call")
	}
	if asked.Load() != 1 {
		t.Errorf("the client has asked for %d streams", asked.Load())
	}
}

func TestAStreamThatIsHeldBackIsGivenUp(t *testing.T) {
	var ended atomic.Bool
	client, _ := burstClient(t, func(s grpc.ServerStream) error {
		<-s.Context().Done()
		ended.Store(true)
		return nil
	}, WithAttemptTimeout(time.Minute), WithTimeout(time.Minute))
	expectValue(t, client, "key", "call")
	eventually(t, "the end of the stream", ended.Load)
}

func TestLargeRequestsAndResponsesAreCalls(t *testing.T) {
	var streamed atomic.Int32
	client, writes := burstClient(t, answering(func(context.Context, *v3.StreamedRequest) *v3.StreamedResponse {
		streamed.Add(1)
		return &v3.StreamedResponse{Result: &v3.StreamedResponse_TooLarge{TooLarge: true}}
	}))
	expectValue(t, client, "key", "call")
	if _, err := client.Put(t.Context(), "key", make([]byte, streamedBytesMax)); err != nil || len(writes) != 1 || streamed.Load() != 1 {
		t.Errorf("%d single writes, %d streamed requests, and %v", len(writes), streamed.Load(), err)
	}
}

func TestAWriteWhoseStreamEndsKeepsItsRequestID(t *testing.T) {
	streamed := make(chan *v3.StreamedRequest, 1)
	client, writes := burstClient(t, func(s grpc.ServerStream) error {
		open(s)
		message := new(v3.StreamedRequests)
		s.RecvMsg(message)
		streamed <- message.Requests[0]
		return nil
	}, WithFence(Fence{"pool", 1, 2}))
	if _, err := client.Increment(t.Context(), "key", 1, WithTTL(time.Minute)); err != nil {
		t.Fatal(err)
	}
	first, second := <-streamed, <-writes
	if !proto.Equal(&v3.WriteRequest{Operations: first.Operations, RequestId: first.RequestId, Fence: first.Fence}, second) {
		t.Errorf("%v was repeated as %v", first, second)
	}
}

func TestAWriteWhoseStreamEndsIsInDoubt(t *testing.T) {
	client := fakeClient(t, handlers{
		v3.Requests_Stream_FullMethodName: func(s grpc.ServerStream) error {
			open(s)
			return s.RecvMsg(new(v3.StreamedRequests))
		},
	}, WithTimeout(time.Second))
	// The single call is refused, so only the streamed attempt can leave a doubt.
	if _, err := client.Put(t.Context(), "key", nil); !errors.Is(err, ErrRefused) {
		t.Fatalf("a single call: %v", err)
	}
	AddCallers(client, burstThreshold)
	if _, err := client.Put(t.Context(), "key", nil); !errors.Is(err, ErrOutcomeUnknown) {
		t.Errorf("a streamed write: %v", err)
	}
}

func TestNewCredentialsReplaceTheStream(t *testing.T) {
	file := filepath.Join(t.TempDir(), "token")
	os.WriteFile(file, []byte("old"), 0o600)
	client, _ := burstClient(t, answeringHeader("authorization"), WithTokenFile(file))
	expectValue(t, client, "key", "Bearer old")
	os.WriteFile(file, []byte("new"), 0o600)
	eventually(t, "the new token", func() bool {
		record, err := client.Get(t.Context(), "key")
		if err != nil || string(record.Value) == "call" {
			t.Fatalf("got %q and %v", record.Value, err)
		}
		return string(record.Value) == "Bearer new"
	})
}

func TestCancelledRequestsLeaveNothingBehind(t *testing.T) {
	const callers = 100
	// The gateway reads nothing, so flow control keeps most requests in the queue.
	client, _ := burstClient(t, func(s grpc.ServerStream) error {
		open(s)
		<-s.Context().Done()
		return nil
	}, WithAttemptTimeout(time.Minute), WithTimeout(time.Minute))
	ctx, cancel := context.WithCancel(t.Context())
	var all sync.WaitGroup
	var unsent atomic.Int32
	for range callers {
		all.Go(func() {
			if _, err := client.Put(ctx, "key", make([]byte, 60<<10)); err == context.Canceled {
				unsent.Add(1)
			}
		})
	}
	eventually(t, "all requests", func() bool { return StreamedRequests(client) == callers })
	w := sharedOf(client)
	w.mu.Lock()
	s := cmp.Or(w.current, w.successor)
	w.mu.Unlock()
	cancel()
	all.Wait()
	w.mu.Lock()
	defer w.mu.Unlock()
	if len(s.waiting) != 0 || unsent.Load() == 0 {
		t.Errorf("%d requests are left, and %d have ended unsent", len(s.waiting), unsent.Load())
	}
}

func TestAnOldStreamServesUntilItsSuccessorIsOpen(t *testing.T) {
	var streams atomic.Int32
	mayOpen := make(chan struct{})
	client, _ := burstClient(t, func(s grpc.ServerStream) error {
		name := "first"
		if streams.Add(1) > 1 {
			name = "second"
			<-mayOpen
		}
		return answering(func(context.Context, *v3.StreamedRequest) *v3.StreamedResponse {
			return &v3.StreamedResponse{Result: &v3.StreamedResponse_Found{Found: found(name)}}
		})(s)
	})
	expectValue(t, client, "key", "first")
	w := sharedOf(client)
	w.mu.Lock()
	cmp.Or(w.current, w.successor).replaceAt = 0
	w.mu.Unlock()
	expectValue(t, client, "key", "first")
	close(mayOpen)
	eventually(t, "the successor", func() bool {
		record, _ := client.Get(t.Context(), "key")
		return string(record.Value) == "second"
	})
}

func TestAFenceThatCannotBeEncodedReachesNoStream(t *testing.T) {
	_, byOption := New(WithFence(Fence{Pool: "\xff"}))
	client := fakeClient(t, nil)
	_, byJoin := client.Join(t.Context(), "\xff", 1, Callbacks{Load: func(context.Context, *Grant) error { return nil }})
	_, byLock := client.TryLock(t.Context(), "\xff")
	for _, err := range []error{byOption, byJoin, byLock} {
		if !errors.Is(err, ErrInvalidArgument) {
			t.Errorf("got %v", err)
		}
	}
}
