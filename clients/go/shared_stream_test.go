package evenkeel

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	v2 "evenkeel/v2"
	v3 "evenkeel/v3"
)

func found(value string) *v2.GetResponse {
	return &v2.GetResponse{Record: &v2.Record{Value: []byte(value)}}
}

// streamingClient returns a client of a gateway that serves streams with serve. It answers a single get with the value "call".
func streamingClient(t *testing.T, serve func(grpc.ServerStream) error, opts ...Option) *Client {
	return fakeClient(t, handlers{
		v3.Requests_Stream_FullMethodName: serve,
		v2.Records_Get_FullMethodName:     func(s grpc.ServerStream) error { return s.SendMsg(found("call")) },
	}, opts...)
}

var written = &v3.StreamedResponse_Written{Written: &v3.WriteResponse{Results: []*v3.OperationResult{{}}}}

func isEmpty(request *v3.StreamedRequest) bool { return request.Get == nil && request.RequestId == nil }

// open answers the check with which a stream begins.
func open(s grpc.ServerStream) {
	s.RecvMsg(new(v3.StreamedRequests))
	s.SendMsg(&v3.StreamedResponses{Responses: []*v3.StreamedResponse{{Tag: checkTag}}})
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

func answeringValue(value string) func(grpc.ServerStream) error {
	return answering(func(context.Context, *v3.StreamedRequest) *v3.StreamedResponse {
		return &v3.StreamedResponse{Result: &v3.StreamedResponse_Found{Found: found(value)}}
	})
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

func TestTheFirstCallTakesAStreamThatShowsProgress(t *testing.T) {
	expectValue(t, streamingClient(t, answeringHeader("evenkeel-progress")), "key", "true")
}

func TestAResponseThatIsTooLargeIsFetchedByACall(t *testing.T) {
	client := streamingClient(t, answering(func(context.Context, *v3.StreamedRequest) *v3.StreamedResponse {
		return &v3.StreamedResponse{Result: &v3.StreamedResponse_TooLarge{TooLarge: true}}
	}))
	expectValue(t, client, "key", "call")
}

func TestLargeWritesHaveAConnectionOfTheirOwn(t *testing.T) {
	peers := make(chan string, 2)
	client := streamingClient(t, answering(func(ctx context.Context, _ *v3.StreamedRequest) *v3.StreamedResponse {
		p, _ := peer.FromContext(ctx)
		peers <- p.Addr.String()
		return &v3.StreamedResponse{Result: written}
	}))
	for _, size := range []int{1, smallBytesMax} {
		if _, err := client.Put(t.Context(), "key", make([]byte, size)); err != nil {
			t.Fatal(err)
		}
	}
	if small, large := <-peers, <-peers; small == large {
		t.Errorf("both have come from %s", small)
	}
}

func TestOnlyStaleGetsAreCallsAtAnIsolatedGateway(t *testing.T) {
	refusal, _ := status.New(codes.Unavailable, "cut off").WithDetails(&errdetails.ErrorInfo{Domain: "evenkeel", Reason: "NO_LEADER"})
	client := streamingClient(t, func(grpc.ServerStream) error { return refusal.Err() })
	for range 2 {
		if record, err := client.Get(t.Context(), "key", Stale()); err != nil || string(record.Value) != "call" {
			t.Errorf("got %q and %v", record.Value, err)
		}
	}
	ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
	defer cancel()
	if _, err := client.Put(ctx, "key", nil); !errors.Is(err, ErrUnavailable) || !strings.Contains(err.Error(), "cut off") {
		t.Errorf("a write: %v", err)
	}
}

func TestAWriteWhoseStreamEndsKeepsItsRequestID(t *testing.T) {
	var streams atomic.Int32
	requests := make(chan *v3.StreamedRequest, 100)
	client := streamingClient(t, func(s grpc.ServerStream) error {
		if streams.Add(1) > 1 {
			return answering(func(_ context.Context, request *v3.StreamedRequest) *v3.StreamedResponse {
				requests <- request
				return &v3.StreamedResponse{Result: written}
			})(s)
		}
		open(s)
		message := new(v3.StreamedRequests)
		s.RecvMsg(message)
		requests <- message.Requests[0]
		return nil
	}, WithFence(Fence{"pool", 1, 2}))
	if _, err := client.Increment(t.Context(), "key", 1, WithTTL(time.Minute)); err != nil {
		t.Fatal(err)
	}
	write := func(r *v3.StreamedRequest) *v3.WriteRequest {
		return &v3.WriteRequest{Operations: r.Operations, RequestId: r.RequestId, Fence: r.Fence}
	}
	if first, second := write(<-requests), write(<-requests); !proto.Equal(first, second) {
		t.Errorf("%v was repeated as %v", first, second)
	}
}

func TestAWriteIsInDoubtOnlyOnceAStreamHasTakenIt(t *testing.T) {
	var opens atomic.Bool
	client := streamingClient(t, func(s grpc.ServerStream) error {
		if opens.Swap(false) {
			open(s)
			s.RecvMsg(new(v3.StreamedRequests))
		}
		return status.Error(codes.Unavailable, "no upstream")
	}, WithTimeout(2*time.Second))
	opens.Store(true)
	if _, err := client.Put(t.Context(), "first", nil); !errors.Is(err, ErrOutcomeUnknown) {
		t.Errorf("a write that was sent: %v", err)
	}
	if _, err := client.Put(t.Context(), "second", nil); !errors.Is(err, ErrUnavailable) || !strings.Contains(err.Error(), "no upstream") {
		t.Errorf("a write that was not sent: %v", err)
	}
}

func TestNewCredentialsReplaceTheStream(t *testing.T) {
	file := filepath.Join(t.TempDir(), "token")
	os.WriteFile(file, []byte("old"), 0o600)
	client := streamingClient(t, answeringHeader("authorization"), WithTokenFile(file))
	expectValue(t, client, "key", "Bearer old")
	os.WriteFile(file, []byte("new"), 0o600)
	eventually(t, "the new token", func() bool {
		record, err := client.Get(t.Context(), "key")
		if err != nil {
			t.Fatalf("got %q and %v", record.Value, err)
		}
		return string(record.Value) == "Bearer new"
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
