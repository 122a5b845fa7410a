// Floods makes the load for the script beside it, and prints its figures as JSON. See README.md.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"evenkeel"
)

const (
	// The timeout of calls that prepare a measurement.
	setupTimeout = 30 * time.Second
	setupCallers = 128
	// A closed loop counts no call that ends within this time.
	warmUp = 500 * time.Millisecond
	// An open loop leaves out the calls for which it is later than this, and so offers less.
	lagMax = 100 * time.Millisecond

	lightRate, lightLocks, lightTTL = 10, 10, 3 * time.Second
	// The cluster has recovered from a flood once so many puts in a row each take less than settledLatency.
	settledPuts, settledLatency = 12, 200 * time.Millisecond
)

var (
	gateways = flag.String("gateways", "", "addresses, separated by commas")
	callName = flag.String("call", "get", "put, put-call, put-large, get, get-call or list")
	clients  = flag.Int("clients", 1, "how many clients share the calls")
	callers  = flag.Int("callers", 1, "calls in flight in a closed loop")
	rate     = flag.Float64("rate", 1, "calls per second in an open loop")
	length   = flag.Duration("length", time.Second, "of the measurement")
	deadline = flag.Duration("deadline", time.Second, "of each call in an open loop")
)

type figures map[string]any

func main() {
	flag.Parse()
	modes := map[string]func([]*client) figures{
		"fill": fill, "capacity": capacity, "flood": flood, "light": light,
	}
	mode := modes[flag.Arg(0)]
	if mode == nil || calls[*callName] == nil || *gateways == "" || min(*clients, *callers) < 1 || *rate <= 0 {
		log.Fatal("usage: floods -gateways ADDRESSES [FLAGS] fill|capacity|flood|light")
	}
	check(json.NewEncoder(os.Stdout).Encode(mode(connect())))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func within(timeout time.Duration, do func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	return do(ctx)
}

// prepare runs each of count steps once, many at a time. All must succeed.
func prepare(count int, step func(ctx context.Context, n int) error) {
	var all sync.WaitGroup
	for first := range min(setupCallers, count) {
		all.Go(func() {
			for n := first; n < count; n += setupCallers {
				check(within(setupTimeout, func(ctx context.Context) error { return step(ctx, n) }))
			}
		})
	}
	all.Wait()
}

// connect returns clients whose connections are open.
func connect() []*client {
	all := make([]*client, *clients)
	prepare(len(all), func(ctx context.Context, n int) (err error) {
		if all[n], err = newClient(strings.Split(*gateways, ","), n); err != nil {
			return err
		}
		if _, err = all[n].Get(ctx, recordKey(0)); err != nil && !errors.Is(err, evenkeel.ErrNotFound) {
			return err
		}
		if strings.HasSuffix(*callName, "-call") {
			return getAsCall(ctx, all[n])
		}
		return nil
	})
	return all
}

// settle waits until the cluster has worked off the last flood.
func settle(c *client) {
	check(within(setupTimeout, func(ctx context.Context) error {
		for quick := 0; quick < settledPuts; quick++ {
			began := time.Now()
			if err := put(ctx, c); err != nil {
				return fmt.Errorf("the cluster has not recovered: %w", err)
			}
			if time.Since(began) > settledLatency {
				quick = -1
			}
		}
		return nil
	}))
}

// awaitStart lets the script start a flood and the light client at the same time.
func awaitStart() {
	fmt.Println("ready")
	_, err := bufio.NewReader(os.Stdin).ReadString('\n')
	check(err)
}

func fill(all []*client) figures {
	prepare(records, func(ctx context.Context, n int) error {
		_, err := all[0].Put(ctx, recordKey(n), value(smallBytes))
		return err
	})
	return figures{"records": records}
}

// capacity measures a closed loop, in which each caller has one call in flight.
func capacity(all []*client) figures {
	settle(all[0])
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	var acknowledged atomic.Int64
	for n := range *callers {
		go func() {
			for ctx.Err() == nil {
				if calls[*callName](ctx, all[n%len(all)]) == nil {
					acknowledged.Add(1)
				}
			}
		}()
	}
	time.Sleep(warmUp)
	before, began := acknowledged.Load(), time.Now()
	time.Sleep(*length)
	return figures{"per_s": float64(acknowledged.Load()-before) / time.Since(began).Seconds()}
}

// openLoop starts calls on schedule, whatever has become of the earlier ones. It returns their number once all have ended.
func openLoop(perSecond float64, call func(n int)) (offered int) {
	var all sync.WaitGroup
	began := time.Now()
	for n := range int(perSecond * length.Seconds()) {
		early := time.Duration(float64(n)/perSecond*float64(time.Second)) - time.Since(began)
		if early < -lagMax {
			continue
		}
		if early > time.Millisecond {
			time.Sleep(early)
		}
		offered++
		all.Go(func() { call(n) })
	}
	all.Wait()
	return offered
}

func flood(all []*client) figures {
	awaitStart()
	var acknowledged, unknown atomic.Int64
	call, end := calls[*callName], time.Now().Add(*length)
	offered := openLoop(*rate, func(n int) {
		began := time.Now()
		err := within(*deadline, func(ctx context.Context) error { return call(ctx, all[n%len(all)]) })
		// The backlog that is served after the end would count as more than the capacity.
		if now := time.Now(); err == nil && now.Before(end) && now.Sub(began) <= *deadline {
			acknowledged.Add(1)
		} else if errors.Is(err, evenkeel.ErrOutcomeUnknown) {
			unknown.Add(1)
		}
	})
	return figures{
		"offered_per_s":      float64(offered) / length.Seconds(),
		"acknowledged_per_s": float64(acknowledged.Load()) / length.Seconds(),
		"unknown":            unknown.Load(),
	}
}

// light makes a few puts and gets, and holds key locks. It leaves those to expire.
func light(all []*client) figures {
	c, name := all[0], rand.Uint64()
	settle(c)
	locks := make([]*evenkeel.KeyLock, lightLocks)
	prepare(len(locks), func(ctx context.Context, n int) (err error) {
		locks[n], err = c.LockKey(ctx, fmt.Sprintf("locks/%x/%d", name, n), evenkeel.WithTTL(lightTTL))
		return err
	})
	awaitStart()
	var mu sync.Mutex
	var latencies []time.Duration
	failed, lost := 0, 0
	offered := openLoop(lightRate, func(n int) {
		began := time.Now()
		err := within(*deadline, func(ctx context.Context) error { return []call{put, get}[n%2](ctx, c) })
		mu.Lock()
		defer mu.Unlock()
		latencies = append(latencies, time.Since(began))
		if err != nil {
			failed++
		}
	})
	for _, lock := range locks {
		if lock.Context().Err() != nil {
			lost++
		}
	}
	if offered == 0 {
		log.Fatal("the light client has had no time for a call")
	}
	slices.Sort(latencies)
	p99 := latencies[len(latencies)*99/100]
	return figures{"calls": offered, "failed": failed, "p99_ms": p99.Milliseconds(), "leases_lost": lost}
}
