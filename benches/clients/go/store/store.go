// Package store puts Evenkeel and etcd behind one interface, each with default settings.
package store

import (
	"context"
	"fmt"
	"time"
)

// TTL is that of locks and sessions.
const TTL = time.Minute

// A Store is one system behind one of its interfaces.
type Store interface {
	Put(ctx context.Context, key string, value []byte) error
	// Get fails if the record is missing.
	Get(ctx context.Context, key string) error
	// Swap gets a record, and replaces it on the condition that it has not changed.
	Swap(ctx context.Context, key string, value []byte) error
	// Batch gives all keys the value, atomically.
	Batch(ctx context.Context, keys []string, value []byte) error
	// Count lists the prefix with its values.
	Count(ctx context.Context, prefix string) (int, error)
	// Lock takes a lock that is free, and releases it.
	Lock(ctx context.Context, key string) error
	// Session begins a session, puts one record in it, and ends it.
	Session(ctx context.Context, key string, value []byte) error
}

// A Client is a system's own Go client.
type Client interface {
	Store
	// Watch returns once the watch is open, and reports values until ctx ends.
	Watch(ctx context.Context, prefix string, changed func(value []byte)) error
	Close() error
}

// Connect returns a client of "evenkeel" or "etcd".
func Connect(system string, addresses []string) (Client, error) {
	switch system {
	case "evenkeel":
		return connectEvenkeel(addresses)
	case "etcd":
		return connectEtcd(addresses)
	}
	return nil, fmt.Errorf("%q: give evenkeel or etcd", system)
}

func errMissing(key string) error { return fmt.Errorf("there is no record %s", key) }

func errChanged(key string) error { return fmt.Errorf("%s has changed", key) }
