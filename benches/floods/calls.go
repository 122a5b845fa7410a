package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"time"

	"evenkeel"
)

const (
	records, recordsPerList = 3000, 10
	smallBytes, largeBytes  = 256, 100_000
	// Few, so that the data stays small however many floods run.
	largeRecords = 100
)

type call func(context.Context, *evenkeel.Client) error

var calls = map[string]call{"put": put, "put-ttl": putWithTTL, "put-large": putLarge, "get": get, "list": list}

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

func put(ctx context.Context, c *evenkeel.Client) error {
	_, err := c.Put(ctx, recordKey(rand.N(records)), value(smallBytes))
	return err
}

// putWithTTL is a small put that the client of release 0.5.0 does not stream.
func putWithTTL(ctx context.Context, c *evenkeel.Client) error {
	_, err := c.Put(ctx, recordKey(rand.N(records)), value(smallBytes), evenkeel.WithTTL(24*time.Hour))
	return err
}

func putLarge(ctx context.Context, c *evenkeel.Client) error {
	_, err := c.Put(ctx, fmt.Sprint("large/", rand.N(largeRecords)), value(largeBytes))
	return err
}

func get(ctx context.Context, c *evenkeel.Client) error {
	_, err := c.Get(ctx, recordKey(rand.N(records)))
	return err
}

func list(ctx context.Context, c *evenkeel.Client) error {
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
