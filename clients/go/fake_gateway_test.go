package evenkeel

import (
	"log/slog"
	"net"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// handlers serve a fake gateway's methods, by their full names.
type handlers map[string]func(grpc.ServerStream) error

// fakeGateway returns the address of a server for which all other methods are unimplemented.
func fakeGateway(t *testing.T, methods handlers) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		if method, _ := grpc.MethodFromServerStream(stream); methods[method] != nil {
			return methods[method](stream)
		}
		return status.Error(codes.Unimplemented, "")
	}))
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	return listener.Addr().String()
}

// fakeClient returns a client of a fake gateway. It has neither the TLS nor the token of the tests' cluster.
func fakeClient(t *testing.T, methods handlers, opts ...Option) *Client {
	for _, name := range []string{"EVENKEEL_CA", "EVENKEEL_TOKEN_FILE"} {
		t.Setenv(name, "")
	}
	defaults := []Option{WithGateways(fakeGateway(t, methods)), WithLogger(slog.New(slog.DiscardHandler))}
	client, err := New(append(defaults, opts...)...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	return client
}

func eventually(t *testing.T, what string, holds func() bool) {
	t.Helper()
	for deadline := time.Now().Add(time.Minute); !holds(); time.Sleep(5 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("waited in vain for %s", what)
		}
	}
}
