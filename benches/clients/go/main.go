// Benchmark measures the puts of many callers of one client:
//
//	benchmark evenkeel|etcd ADDRESSES SECONDS CALLERS
//
// After a warm-up of half that time, it prints the writes per second, the failed writes, and the live heap in bytes at
// the start and at the end.
package main

import (
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"runtime"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	etcd "go.etcd.io/etcd/client/v3"

	"evenkeel"
)

const usage = "usage: benchmark evenkeel|etcd ADDRESSES SECONDS CALLERS"

const valueBytes = 256

func main() {
	if len(os.Args) != 5 {
		log.Fatal(usage)
	}
	put, err := connect(os.Args[1], strings.Split(os.Args[2], ","))
	if err != nil {
		log.Fatal(err)
	}
	duration := time.Duration(number(os.Args[3])) * time.Second
	var written, failed atomic.Int64
	for caller := range number(os.Args[4]) {
		go func() {
			for n := 0; ; n++ {
				ctx, cancel := context.WithTimeout(context.Background(), 15*time.Second)
				if put(ctx, fmt.Sprintf("key-%d-%d", caller, n%1000)) == nil {
					written.Add(1)
				} else {
					failed.Add(1)
				}
				cancel()
			}
		}()
	}
	time.Sleep(duration / 2)
	heap, before, began := liveHeap(), written.Load(), time.Now()
	time.Sleep(duration)
	rate := float64(written.Load()-before) / time.Since(began).Seconds()
	fmt.Println(int(rate), failed.Load(), heap, liveHeap())
}

func connect(system string, addresses []string) (put func(ctx context.Context, key string) error, err error) {
	// Values are random parts of this, so they do not compress.
	noise := make([]byte, 1<<20)
	for i := range noise {
		noise[i] = byte(rand.Uint32())
	}
	value := func() []byte { return noise[rand.N(len(noise)-valueBytes):][:valueBytes] }
	switch system {
	case "evenkeel":
		client, err := evenkeel.New(evenkeel.WithGateways(addresses...))
		return func(ctx context.Context, key string) error { _, err := client.Put(ctx, key, value()); return err }, err
	case "etcd":
		client, err := etcd.New(etcd.Config{Endpoints: addresses})
		return func(ctx context.Context, key string) error {
			_, err := client.Put(ctx, key, string(value()))
			return err
		}, err
	}
	return nil, fmt.Errorf("%q: %s", system, usage)
}

func number(text string) int {
	n, err := strconv.Atoi(text)
	if err != nil || n < 1 {
		log.Fatalf("%q is not a positive number; %s", text, usage)
	}
	return n
}

func liveHeap() uint64 {
	var stats runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&stats)
	return stats.HeapAlloc
}
