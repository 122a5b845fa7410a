// Driver runs the workloads of benches/clients/run.py through a Go client, or through an HTTP API:
//
//	driver go|http evenkeel|etcd ADDRESSES
package main

import (
	"bufio"
	"context"
	crand "crypto/rand"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"evenkeel/benchmark/store"
)

const (
	ownKeys     = 10
	batchKeys   = 4
	callTimeout = 30 * time.Second
)

// Values are random parts of this, so they do not compress.
var noise = make([]byte, 16<<20)

// A measurement is one line of the input.
type measurement struct {
	workload                              string
	callers, valueBytes, millis, callsMin int
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func connect(through, system string, addresses []string) (store.Store, error) {
	if through == "http" {
		return store.ConnectHTTP(system, addresses[0])
	}
	return store.Connect(system, addresses)
}

func main() {
	if len(os.Args) != 4 {
		log.Fatal("usage: driver go|http evenkeel|etcd ADDRESSES")
	}
	s, err := connect(os.Args[1], os.Args[2], strings.Split(os.Args[3], ","))
	check(err)
	crand.Read(noise)
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var m measurement
		_, err := fmt.Sscan(lines.Text(), &m.workload, &m.callers, &m.valueBytes, &m.millis, &m.callsMin)
		check(err)
		fmt.Println(m.rate(s))
	}
}

func (m measurement) rate(s store.Store) float64 {
	var all sync.WaitGroup
	var done atomic.Int64
	began := time.Now()
	for caller := range m.callers {
		all.Go(func() {
			for n := 0; n < m.callsMin || time.Since(began).Milliseconds() < int64(m.millis); n++ {
				check(m.call(s, caller, n))
				done.Add(1)
			}
		})
	}
	all.Wait()
	return float64(done.Load()) / time.Since(began).Seconds()
}

func (m measurement) call(s store.Store, caller, n int) error {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	key, value := fmt.Sprintf("own/%d/%d", caller, n%ownKeys), noise[rand.N(len(noise)-m.valueBytes):][:m.valueBytes]
	switch m.workload {
	case "put":
		return s.Put(ctx, key, value)
	case "get":
		return s.Get(ctx, key)
	case "swap":
		return s.Swap(ctx, key, value)
	case "batch":
		keys := make([]string, batchKeys)
		for index := range keys {
			keys[index] = fmt.Sprintf("groups/%d/%d", caller, index)
		}
		return s.Batch(ctx, keys, value)
	case "list":
		found, err := s.Count(ctx, fmt.Sprintf("own/%d/", caller))
		if err == nil && found != ownKeys {
			return fmt.Errorf("a list has %d records, and should have %d", found, ownKeys)
		}
		return err
	case "lock":
		return s.Lock(ctx, fmt.Sprint("locks/", caller))
	case "session":
		return s.Session(ctx, fmt.Sprint("sessions/", caller), value)
	}
	return fmt.Errorf("there is no workload %q", m.workload)
}
