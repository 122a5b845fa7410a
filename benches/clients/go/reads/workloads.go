package main

import (
	"context"
	crand "crypto/rand"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"evenkeel/benchmark/store"
)

const (
	groupSize   = 10
	valueBytes  = 256
	watchers    = 500
	callTimeout = 30 * time.Second
)

// A table is so many records under a prefix, in groups that have a prefix of their own.
type table struct {
	prefix  string
	records int
}

var (
	scattered = table{"services/", 100_000}
	// The script that starts Evenkeel declares this prefix as co-located.
	colocated = table{"groups/", 10_000}
)

func (t table) group(record int) string { return fmt.Sprintf("%s%05d/", t.prefix, record/groupSize) }
func (t table) key(record int) string   { return fmt.Sprint(t.group(record), record%groupSize) }

// A call is one request. Any error ends the benchmark.
type call func(context.Context, store.Store) error

// A measurement runs for about so long, and returns calls a second or a delay in milliseconds.
type measurement func(system, time.Duration) float64

type workload struct {
	name    string
	isDelay bool
	measure measurement
}

var workloads = []workload{
	{"Puts, one caller", false, rate(1, mixed(100))},
	{"Puts, 16 callers", false, rate(16, mixed(100))},
	{"Puts, 256 callers", false, rate(256, mixed(100))},
	{"Puts, 64 clients with a caller each", false, fleetRate(64, mixed(100))},
	{"Gets, one caller", false, rate(1, mixed(0))},
	{"Gets, 16 callers", false, rate(16, mixed(0))},
	{"Gets, 256 callers", false, rate(256, mixed(0))},
	{"Gets, 64 clients with a caller each", false, fleetRate(64, mixed(0))},
	{"95 % gets and 5 % puts, 256 callers", false, rate(256, mixed(5))},
	{"Half gets and half puts, 256 callers", false, rate(256, mixed(50))},
	{"Lists of 10 records, 32 callers", false, rate(32, scattered.listGroup)},
	{"Lists of 10 records, one caller", false, rate(1, scattered.listGroup)},
	{"Lists of 10 records, 32 callers, amid 200 puts/s", false, amidPuts(rate(32, scattered.listGroup))},
	{"Lists of 10 co-located records, 32 callers", false, rate(32, colocated.listGroup)},
	{"Lists of 10 co-located records, one caller", false, rate(1, colocated.listGroup)},
	{"Lists of 100,000 records, one caller", false, rate(1, scattered.listAll)},
	{"Delay of 500 watchers of one prefix, at 20 puts/s", true, watchDelay(1, 20)},
	{"Delay of 500 watchers of a prefix each, at 500 puts/s", true, watchDelay(watchers, 500)},
}

// newValue does not compress, and begins with the time.
func newValue() []byte {
	value := make([]byte, valueBytes)
	crand.Read(value)
	binary.BigEndian.PutUint64(value, uint64(time.Now().UnixNano()))
	return value
}

func (c call) on(s store.Store) {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	check(c(ctx, s))
}

func put(key string) call {
	return func(ctx context.Context, s store.Store) error { return s.Put(ctx, key, newValue()) }
}

func mixed(putsPercent int) call {
	return func(ctx context.Context, s store.Store) error {
		key := scattered.key(rand.N(scattered.records))
		if rand.N(100) < putsPercent {
			return put(key)(ctx, s)
		}
		return s.Get(ctx, key)
	}
}

func list(ctx context.Context, s store.Store, prefix string, expected int) error {
	found, err := s.Count(ctx, prefix)
	if err == nil && found != expected {
		return fmt.Errorf("%s has %d records, and should have %d", prefix, found, expected)
	}
	return err
}

func (t table) listGroup(ctx context.Context, s store.Store) error {
	return list(ctx, s, t.group(rand.N(t.records)), groupSize)
}

func (t table) listAll(ctx context.Context, s store.Store) error {
	return list(ctx, s, t.prefix, t.records)
}

func (t table) fill(s store.Store) {
	const callers = 256
	var all sync.WaitGroup
	for first := range callers {
		all.Go(func() {
			for record := first; record < t.records; record += callers {
				put(t.key(record)).on(s)
			}
		})
	}
	all.Wait()
}

// rate is that of callers that share a client.
func rate(callers int, c call) measurement {
	return func(s system, length time.Duration) float64 {
		return rateOf(slices.Repeat([]store.Store{s}, callers), length, c)
	}
}

// fleetRate is that of callers with a client each, like separate programs.
func fleetRate(callers int, c call) measurement {
	return func(s system, length time.Duration) float64 {
		var clients []store.Store
		for range callers {
			client := s.connect()
			defer client.Close()
			c.on(client)
			clients = append(clients, client)
		}
		return rateOf(clients, length, c)
	}
}

// rateOf keeps one call in flight for each element.
func rateOf(callers []store.Store, length time.Duration, c call) float64 {
	var all sync.WaitGroup
	var done atomic.Int64
	began := time.Now()
	for _, s := range callers {
		all.Go(func() {
			for ; time.Since(began) < length; done.Add(1) {
				c.on(s)
			}
		})
	}
	all.Wait()
	return float64(done.Load()) / time.Since(began).Seconds()
}

// onSchedule starts each call when it is due, and returns their number once all have ended.
func onSchedule(s store.Store, perSecond int, length time.Duration, c call) int {
	var all sync.WaitGroup
	began, interval := time.Now(), time.Second/time.Duration(perSecond)
	for nth := range length / interval {
		time.Sleep(time.Until(began.Add(nth * interval)))
		all.Go(func() { c.on(s) })
	}
	all.Wait()
	return int(length / interval)
}

func amidPuts(measure measurement) measurement {
	return func(s system, length time.Duration) float64 {
		var puts sync.WaitGroup
		defer puts.Wait()
		puts.Go(func() { onSchedule(s, 200, length, mixed(100)) })
		return measure(s, length)
	}
}

// watchDelay is the median time from the start of a put until a watcher has it. Every change must arrive.
func watchDelay(prefixes, putsPerSecond int) measurement {
	return func(s system, length time.Duration) float64 {
		ctx, cancel := context.WithTimeout(context.Background(), length+2*callTimeout)
		defer cancel()
		prefix := func(watcher int) string { return fmt.Sprintf("watched/%d/", watcher%prefixes) }
		arrived := make(chan time.Duration, int(length.Seconds())*putsPerSecond*watchers/prefixes)
		for watcher := range watchers {
			check(s.Watch(ctx, prefix(watcher), func(value []byte) {
				arrived <- time.Since(time.Unix(0, int64(binary.BigEndian.Uint64(value))))
			}))
		}
		puts := onSchedule(s, putsPerSecond, length, func(ctx context.Context, s store.Store) error {
			return put(fmt.Sprint(prefix(rand.N(watchers)), rand.N(100)))(ctx, s)
		})
		delays := make([]float64, puts*watchers/prefixes)
		for at := range delays {
			select {
			case delay := <-arrived:
				delays[at] = delay.Seconds() * 1000
			case <-ctx.Done():
				check(fmt.Errorf("watchers got %d of %d changes", at, len(delays)))
			}
		}
		return median(delays)
	}
}
