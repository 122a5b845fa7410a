package main

import (
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"evenkeel"
	v1 "evenkeel/v1"
	v2 "evenkeel/v2"
)

const (
	records, recordsPerList = 3000, 10
	smallBytes, largeBytes  = 256, 100_000
	// Few, so that the data stays small however many floods run.
	largeRecords = 100
)

// A client also has a connection for generated stubs, because a busy Go client makes no single calls.
type client struct {
	*evenkeel.Client
	stubs *grpc.ClientConn
}

// newClient returns the nth client. Its stubs use one gateway, and connect when they are first used.
func newClient(addresses []string, n int) (*client, error) {
	ours, err := evenkeel.New(evenkeel.WithGateways(addresses...), evenkeel.WithLogger(slog.New(slog.DiscardHandler)))
	if err != nil {
		return nil, err
	}
	stubs, err := grpc.NewClient(addresses[n%len(addresses)], grpc.WithTransportCredentials(insecure.NewCredentials()))
	return &client{ours, stubs}, err
}

type call func(context.Context, *client) error

var calls = map[string]call{
	"put": put, "put-call": putAsCall, "put-large": putLarge, "get": get, "get-call": getAsCall, "list": list,
}

// noise is the source of values that do not compress.
var noise = func() []byte {
	bytes := make([]byte, 4<<20)
	for i := range bytes {
		bytes[i] = byte(rand.Uint32())
	}
	return bytes
}()

func value(size int) []byte {
	return noise[rand.N(len(noise)-size):][:size]
}

func listPrefix(group int) string {
	return fmt.Sprintf("records/%04d/", group)
}

func recordKey(n int) string {
	return fmt.Sprint(listPrefix(n/recordsPerList), n%recordsPerList)
}

func put(ctx context.Context, c *client) error {
	_, err := c.Put(ctx, recordKey(rand.N(records)), value(smallBytes))
	return err
}

func putAsCall(ctx context.Context, c *client) error {
	request := &v1.PutRequest{Key: []byte(recordKey(rand.N(records))), Value: value(smallBytes)}
	_, err := v1.NewRecordsClient(c.stubs).Put(ctx, request)
	// Only a refusal at a limit rules out that the put was applied.
	if err != nil && status.Code(err) != codes.ResourceExhausted {
		return fmt.Errorf("%w: %w", evenkeel.ErrOutcomeUnknown, err)
	}
	return err
}

func putLarge(ctx context.Context, c *client) error {
	_, err := c.Put(ctx, fmt.Sprint("large/", rand.N(largeRecords)), value(largeBytes))
	return err
}

func get(ctx context.Context, c *client) error {
	_, err := c.Get(ctx, recordKey(rand.N(records)))
	return err
}

func getAsCall(ctx context.Context, c *client) error {
	_, err := v2.NewRecordsClient(c.stubs).Get(ctx, &v1.GetRequest{Key: []byte(recordKey(rand.N(records)))})
	return err
}

func list(ctx context.Context, c *client) error {
	found := 0
	for _, err := range c.List(ctx, listPrefix(rand.N(records/recordsPerList))) {
		if err != nil {
			return err
		}
		found++
	}
	if found != recordsPerList {
		return fmt.Errorf("the list has %d records, not %d", found, recordsPerList)
	}
	return nil
}
