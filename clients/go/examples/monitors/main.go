// Monitors is one of a fleet of monitors that share 3,000 deployments, one shard each:
//
//	monitors NAME
//
// The variables DEPLOYMENTS and TIMEOUT_SECONDS change their number, and how long the fleet waits for a silent monitor.
package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"os/signal"
	"strconv"
	"syscall"
	"time"

	"evenkeel"
)

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: monitors NAME")
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx, os.Args[1]); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context, name string) error {
	client, err := evenkeel.New()
	if err != nil {
		return err
	}
	defer client.Close()

	member, err := client.Join(ctx, "deployments", variable("DEPLOYMENTS", "3000"),
		evenkeel.Callbacks{Load: load, Unload: unload},
		evenkeel.WithName(name), evenkeel.WithTTL(time.Duration(variable("TIMEOUT_SECONDS", "10"))*time.Second))
	if err != nil {
		return err
	}
	for {
		select {
		case <-time.After(200 * time.Millisecond):
			if owned := member.Owned(); len(owned) > 0 {
				probe(owned[rand.N(len(owned))], name)
			}
		case <-member.Done():
			return member.Err()
		case <-ctx.Done():
			return member.Leave(context.WithoutCancel(ctx))
		}
	}
}

func load(ctx context.Context, grant *evenkeel.Grant) error {
	event("load", grant)
	// Reading the last status also shuts the previous owner out.
	if _, err := grant.Get(ctx, statusKey(grant)); err != nil && !errors.Is(err, evenkeel.ErrNotFound) {
		// Returning it would hand the shard to another member.
		log.Print(err)
	}
	return nil
}

func unload(_ context.Context, grant *evenkeel.Grant) { event("unload", grant) }

func probe(grant *evenkeel.Grant, name string) {
	// A real monitor would ask the deployment here. If the shard moves meanwhile, its context ends.
	_, err := grant.Put(grant.Context(), statusKey(grant), []byte("up, says "+name))
	if errors.Is(err, evenkeel.ErrFenced) {
		event("fenced", grant)
	} else if err != nil && !errors.Is(err, context.Canceled) {
		log.Print(err)
	}
}

func statusKey(grant *evenkeel.Grant) string {
	return fmt.Sprintf("deployments/%d/status", grant.Shard())
}

func event(what string, grant *evenkeel.Grant) {
	fmt.Println(time.Now().UnixNano(), what, grant.Shard(), grant.Token())
}

func variable(name, fallback string) int {
	number, err := strconv.Atoi(cmp.Or(os.Getenv(name), fallback))
	if err != nil {
		log.Fatalf("%s: %v", name, err)
	}
	return number
}
