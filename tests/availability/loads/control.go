// The control of the availability matrix. It uses only the generated stubs, and so shares no rule with our clients. Each
// attempt is a single call with a timeout, and a failed one leads to the next address. The protocol is in ../README.md.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	v1 "evenkeel/v1"
	v2 "evenkeel/v2"
)

const (
	attemptTimeout = 2 * time.Second
	// A call waits this long after each round of its addresses.
	retryPause = 30 * time.Millisecond
)

type client struct {
	gateways []v2.RecordsClient
	// current is the index of the gateway at which attempts begin.
	current atomic.Int32
	timeout time.Duration
}

func main() {
	token := strings.TrimSpace(string(must(os.ReadFile(os.Getenv("EVENKEEL_TOKEN_FILE")))))
	ctx := metadata.AppendToOutgoingContext(context.Background(), "authorization", "Bearer "+token)
	clients := map[string]*client{}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var id, op, name, key string
		var number int
		must(fmt.Sscan(lines.Text(), &id, &op, &name, &key, &number))
		if op == "connect" {
			clients[name] = connect(strings.Split(key, ","), time.Duration(number)*time.Millisecond)
			fmt.Println(id, "ok")
			continue
		}
		c := clients[name]
		go func() { fmt.Println(id, outcome(op, c.perform(ctx, op, []byte(key), number))) }()
	}
}

func connect(addresses []string, timeout time.Duration) *client {
	tls := must(credentials.NewClientTLSFromFile(os.Getenv("EVENKEEL_CA"), ""))
	// With gRPC's default, a gateway that has restarted would stay unused for up to two minutes.
	reconnection := grpc.ConnectParams{
		Backoff:           backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 2, MaxDelay: time.Second},
		MinConnectTimeout: 5 * time.Second,
	}
	c := &client{timeout: timeout}
	for _, address := range addresses {
		connection := must(grpc.NewClient(address, grpc.WithTransportCredentials(tls), grpc.WithConnectParams(reconnection)))
		c.gateways = append(c.gateways, v2.NewRecordsClient(connection))
	}
	c.current.Store(rand.Int32N(int32(len(addresses))))
	return c
}

func (c *client) perform(ctx context.Context, op string, key []byte, size int) error {
	var write v2.BatchOperation
	switch op {
	case "get":
		return c.retry(ctx, func(ctx context.Context, gateway v2.RecordsClient) error {
			_, err := gateway.Get(ctx, &v1.GetRequest{Key: key})
			return err
		})
	case "put":
		write.Operation = &v2.BatchOperation_Put{Put: &v2.BatchPut{Key: key, Value: make([]byte, size)}}
	case "increment":
		write.Operation = &v2.BatchOperation_Increment{Increment: &v2.BatchIncrement{Key: key}}
	default:
		log.Fatalf("there is no operation %s", op)
	}
	request := &v2.WriteRequest{
		Operations: []*v2.BatchOperation{&write},
		RequestId:  &v1.RequestId{ClientId: rand.Uint64() | 1, Sequence: 1},
	}
	return c.retry(ctx, func(ctx context.Context, gateway v2.RecordsClient) error {
		_, err := gateway.Write(ctx, request)
		return err
	})
}

// retry makes attempts until one succeeds, the request itself is refused, or the call's time is up.
func (c *client) retry(ctx context.Context, attempt func(context.Context, v2.RecordsClient) error) error {
	deadline := time.Now().Add(c.timeout)
	for attempts := 1; ; attempts++ {
		index := c.current.Load()
		limited, cancel := context.WithTimeout(ctx, min(attemptTimeout, time.Until(deadline)))
		err := attempt(limited, c.gateways[index])
		cancel()
		if err == nil || status.Code(err) == codes.FailedPrecondition {
			return err
		}
		c.current.CompareAndSwap(index, (index+1)%int32(len(c.gateways)))
		if time.Until(deadline) < retryPause {
			return err
		}
		if attempts%len(c.gateways) == 0 {
			time.Sleep(retryPause)
		}
	}
}

// outcome takes every failed write to be in doubt, which the ledger allows.
func outcome(op string, err error) string {
	if err == nil {
		return "ok"
	}
	message := strings.ReplaceAll(err.Error(), "\n", " ")
	if op == "get" {
		return "failed " + message
	}
	return "unknown " + message
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
