// Makes the calls of the availability matrix through the Go client. The protocol is in ../README.md.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"evenkeel"
)

type request struct {
	id, op, client, key string
	number, count       int
}

func (r request) duration() time.Duration { return time.Duration(r.number) * time.Millisecond }

func main() {
	clients := map[string]*evenkeel.Client{}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var r request
		if _, err := fmt.Sscan(lines.Text(), &r.id, &r.op, &r.client, &r.key, &r.number, &r.count); err != nil {
			log.Fatal(err)
		}
		if r.op == "connect" {
			client, err := evenkeel.New(evenkeel.WithGateways(strings.Split(r.key, ",")...), evenkeel.WithTimeout(r.duration()))
			clients[r.client] = client
			fmt.Println(r.id, outcome(err))
			continue
		}
		client := clients[r.client]
		go func() { fmt.Println(r.id, perform(client, r)) }()
	}
}

func perform(client *evenkeel.Client, r request) string {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	var err error
	switch r.op {
	case "get":
		_, err = client.Get(ctx, r.key)
	case "put":
		_, err = client.Put(ctx, r.key, make([]byte, r.number))
	case "puts":
		return puts(client, r)
	case "increment":
		_, err = client.Increment(ctx, r.key, 1)
	case "abandon":
		// A deadline would tell the gateway in advance.
		time.AfterFunc(r.duration(), cancel)
		_, err = client.Put(ctx, r.key, []byte("abandoned"))
		if err != nil && ctx.Err() != nil {
			return "cancelled"
		}
	case "lock":
		return hold(ctx, client, r)
	case "watch":
		err = watch(ctx, client, r)
	default:
		log.Fatalf("there is no operation %s", r.op)
	}
	return outcome(err)
}

func puts(client *evenkeel.Client, r request) string {
	var (
		calls               sync.WaitGroup
		mu                  sync.Mutex
		ok, unknown, failed int
		example             error
	)
	value := make([]byte, r.number)
	for index := range r.count {
		calls.Go(func() {
			_, err := client.Put(context.Background(), r.key+strconv.Itoa(index), value)
			mu.Lock()
			defer mu.Unlock()
			switch {
			case err == nil:
				ok++
				return
			case errors.Is(err, evenkeel.ErrOutcomeUnknown):
				unknown++
			default:
				failed++
			}
			example = err
		})
	}
	calls.Wait()
	return fmt.Sprintf("ended %d %d %d %s", ok, unknown, failed, outcome(example))
}

func hold(ctx context.Context, client *evenkeel.Client, r request) string {
	lock, err := client.LockKey(ctx, r.key, evenkeel.WithTTL(r.duration()))
	if err != nil {
		return outcome(err)
	}
	fmt.Println(r.id, "held")
	<-lock.Context().Done()
	return "lost"
}

func watch(ctx context.Context, client *evenkeel.Client, r request) error {
	watch, err := client.WatchKey(ctx, r.key)
	if err != nil {
		return err
	}
	fmt.Println(r.id, "open")
	for _, err := range watch.Changes(ctx) {
		if err != nil {
			return err
		}
		fmt.Println(r.id, "change")
	}
	return errors.New("the watch has ended")
}

func outcome(err error) string {
	if err == nil {
		return "ok"
	}
	message := strings.ReplaceAll(err.Error(), "\n", " ")
	if errors.Is(err, evenkeel.ErrOutcomeUnknown) {
		return "unknown " + message
	}
	return "failed " + message
}
