package evenkeel_test

import (
	"context"
	"errors"
	"io"
	"log"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"evenkeel"
)

// patience bounds every wait. Leases with longTTL outlast it, so what ends within it was released.
const patience = 2 * time.Minute

var longTTL = evenkeel.WithTTL(5 * time.Minute)

func TestMain(m *testing.M) {
	if os.Getenv("CLUSTER_FOLDER") == "" {
		log.Fatal("these tests need a cluster of their own: run `EVENKEEL_BINARY=FILE clients/go/run test`")
	}
	// Hides the user's contexts from the CLI.
	os.Setenv("XDG_CONFIG_HOME", os.Getenv("CLUSTER_FOLDER"))
	net.DefaultResolver = &net.Resolver{PreferGo: true, Dial: dialNameServer}
	os.Exit(m.Run())
}

// connect returns a client of the tests' cluster, and the context for its calls.
func connect(t *testing.T, opts ...evenkeel.Option) (*evenkeel.Client, context.Context) {
	t.Helper()
	defaults := []evenkeel.Option{evenkeel.WithTimeout(patience), evenkeel.WithLogger(slog.New(slog.DiscardHandler))}
	client, err := evenkeel.New(append(defaults, opts...)...)
	ok(t, err)
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	t.Cleanup(func() { cancel(); client.Close() })
	return client, ctx
}

func ok(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func is(t *testing.T, err error, targets ...error) {
	t.Helper()
	for _, target := range targets {
		if !errors.Is(err, target) {
			t.Fatalf("got %v, want %v", err, target)
		}
	}
}

func errOf[T any](_ T, err error) error { return err }

func until(t *testing.T, what string, holds func() bool) {
	t.Helper()
	for deadline := time.Now().Add(patience); !holds(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("waited in vain for %s", what)
		}
	}
}

func receive[T any](t *testing.T, channel <-chan T) T {
	t.Helper()
	select {
	case item := <-channel:
		return item
	case <-time.After(patience):
		t.Fatal("nothing has arrived")
		panic("unreachable")
	}
}

// goroutines counts those whose stack has one of the texts.
func goroutines(texts ...string) (count int) {
	stacks := make([]byte, 8<<20)
	for stack := range strings.SplitSeq(string(stacks[:runtime.Stack(stacks, true)]), "\n\n") {
		for _, text := range texts {
			if strings.Contains(stack, text) {
				count++
				break
			}
		}
	}
	return count
}

func cli(args ...string) *exec.Cmd { return exec.Command(os.Getenv("EVENKEEL_BINARY"), args...) }

func loadNothing(context.Context, *evenkeel.Grant) error { return nil }

// A proxy passes TCP connections to the gateway.
type proxy struct {
	net.Listener
	// The connections that have a number below frozenBelow are open, and pass nothing.
	accepted, frozenBelow atomic.Int64

	mu    sync.Mutex
	conns []net.Conn
}

func newProxy(t *testing.T, address string) *proxy {
	listener, err := net.Listen("tcp", address)
	ok(t, err)
	p := &proxy{Listener: listener}
	t.Cleanup(func() { p.Close(); p.disconnect() })
	go func() {
		for {
			near, err := p.Accept()
			if err != nil {
				return
			}
			far, err := net.Dial("tcp", os.Getenv("EVENKEEL_GATEWAY"))
			if err != nil {
				near.Close()
				continue
			}
			p.mu.Lock()
			p.conns = append(p.conns, near, far)
			p.mu.Unlock()
			number := p.accepted.Add(1) - 1
			go p.pass(number, near, far)
			go p.pass(number, far, near)
		}
	}()
	return p
}

func (p *proxy) option() evenkeel.Option { return evenkeel.WithGateways(p.Addr().String()) }

func (p *proxy) pass(number int64, to, from net.Conn) {
	defer to.Close()
	io.Copy(writerFunc(func(data []byte) (int, error) {
		if number < p.frozenBelow.Load() {
			return len(data), nil
		}
		return to.Write(data)
	}), from)
}

// freeze silences all connections, present and future.
func (p *proxy) freeze() { p.frozenBelow.Store(1 << 62) }

func (p *proxy) disconnect() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, conn := range p.conns {
		conn.Close()
	}
	p.conns = nil
}

type writerFunc func([]byte) (int, error)

func (f writerFunc) Write(data []byte) (int, error) { return f(data) }

// lastOctet completes 127.0.0.N, the address of every name in these tests.
var lastOctet atomic.Int32

// dialNameServer answers one query, in DNS's framing for TCP.
func dialNameServer(context.Context, string, string) (net.Conn, error) {
	client, server := net.Pipe()
	go func() {
		defer server.Close()
		query := make([]byte, 1500)
		if _, err := server.Read(query); err != nil {
			return
		}
		const header = 2 + 12
		end := header + strings.IndexByte(string(query[header:]), 0) + 5
		response := append([]byte{0, 0, query[2], query[3], 0x85, 0x80, 0, 1, 0, 0, 0, 0, 0, 0}, query[header:end]...)
		if wantsIPv4 := query[end-3] == 1; wantsIPv4 {
			response[9] = 1
			response = append(response, 0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4, 127, 0, 0, byte(lastOctet.Load()))
		}
		response[1] = byte(len(response) - 2)
		server.Write(response)
	}()
	return client, nil
}
