package main

import (
	"context"
	"fmt"

	etcd "go.etcd.io/etcd/client/v3"

	"evenkeel"
)

// A store is one system behind its own Go client, with default settings.
type store interface {
	put(ctx context.Context, key string, value []byte) error
	// get fails if the record is missing.
	get(ctx context.Context, key string) error
	// count lists the prefix with its values.
	count(ctx context.Context, prefix string) (int, error)
	// watch returns once the watch is open, and reports values until ctx ends.
	watch(ctx context.Context, prefix string, changed func(value []byte)) error
}

func connect(system string, addresses []string) (store, error) {
	if system == "etcd" {
		client, err := etcd.New(etcd.Config{Endpoints: addresses})
		return etcdStore{client}, err
	}
	client, err := evenkeel.New(evenkeel.WithGateways(addresses...))
	return evenkeelStore{client}, err
}

type evenkeelStore struct{ *evenkeel.Client }

func (s evenkeelStore) put(ctx context.Context, key string, value []byte) error {
	_, err := s.Put(ctx, key, value)
	return err
}

func (s evenkeelStore) get(ctx context.Context, key string) error {
	_, err := s.Get(ctx, key)
	return err
}

func (s evenkeelStore) count(ctx context.Context, prefix string) (int, error) {
	found := 0
	for _, err := range s.List(ctx, prefix) {
		if err != nil {
			return 0, err
		}
		found++
	}
	return found, nil
}

func (s evenkeelStore) watch(ctx context.Context, prefix string, changed func([]byte)) error {
	watch, err := s.Watch(ctx, prefix)
	if err != nil {
		return err
	}
	go func() {
		for change, err := range watch.Changes(ctx) {
			if err != nil {
				return
			}
			changed(change.Value)
		}
	}()
	return nil
}

type etcdStore struct{ *etcd.Client }

func (s etcdStore) put(ctx context.Context, key string, value []byte) error {
	_, err := s.Put(ctx, key, string(value))
	return err
}

func (s etcdStore) get(ctx context.Context, key string) error {
	response, err := s.Get(ctx, key)
	if err == nil && response.Count == 0 {
		return fmt.Errorf("there is no record %s", key)
	}
	return err
}

func (s etcdStore) count(ctx context.Context, prefix string) (int, error) {
	response, err := s.Get(ctx, prefix, etcd.WithPrefix())
	if err != nil {
		return 0, err
	}
	return len(response.Kvs), nil
}

func (s etcdStore) watch(ctx context.Context, prefix string, changed func([]byte)) error {
	responses := s.Watch(ctx, prefix, etcd.WithPrefix(), etcd.WithCreatedNotify())
	if created := <-responses; created.Err() != nil {
		return created.Err()
	}
	go func() {
		for response := range responses {
			for _, event := range response.Events {
				changed(event.Kv.Value)
			}
		}
	}()
	return nil
}
