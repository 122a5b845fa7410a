package store

import (
	"context"
	"errors"
	"sync"

	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

type etcdClient struct {
	client *etcd.Client
	// locks returns the session that holds all locks.
	locks func() (*concurrency.Session, error)
}

func connectEtcd(addresses []string) (Client, error) {
	client, err := etcd.New(etcd.Config{Endpoints: addresses})
	return etcdClient{client, sync.OnceValues(func() (*concurrency.Session, error) { return newSession(client) })}, err
}

func newSession(client *etcd.Client) (*concurrency.Session, error) {
	return concurrency.NewSession(client, concurrency.WithTTL(int(TTL.Seconds())))
}

func (s etcdClient) Close() error { return s.client.Close() }

func (s etcdClient) Put(ctx context.Context, key string, value []byte) error {
	_, err := s.client.Put(ctx, key, string(value))
	return err
}

func (s etcdClient) Get(ctx context.Context, key string) error {
	_, err := s.revision(ctx, key)
	return err
}

func (s etcdClient) revision(ctx context.Context, key string) (int64, error) {
	response, err := s.client.Get(ctx, key)
	if err != nil {
		return 0, err
	}
	if response.Count == 0 {
		return 0, errMissing(key)
	}
	return response.Kvs[0].ModRevision, nil
}

func (s etcdClient) Swap(ctx context.Context, key string, value []byte) error {
	revision, err := s.revision(ctx, key)
	if err != nil {
		return err
	}
	isUnchanged := etcd.Compare(etcd.ModRevision(key), "=", revision)
	response, err := s.client.Txn(ctx).If(isUnchanged).Then(etcd.OpPut(key, string(value))).Commit()
	if err == nil && !response.Succeeded {
		return errChanged(key)
	}
	return err
}

func (s etcdClient) Batch(ctx context.Context, keys []string, value []byte) error {
	var puts []etcd.Op
	for _, key := range keys {
		puts = append(puts, etcd.OpPut(key, string(value)))
	}
	_, err := s.client.Txn(ctx).Then(puts...).Commit()
	return err
}

func (s etcdClient) Count(ctx context.Context, prefix string) (int, error) {
	response, err := s.client.Get(ctx, prefix, etcd.WithPrefix())
	if err != nil {
		return 0, err
	}
	return len(response.Kvs), nil
}

func (s etcdClient) Lock(ctx context.Context, key string) error {
	session, err := s.locks()
	if err != nil {
		return err
	}
	mutex := concurrency.NewMutex(session, key)
	if err := mutex.Lock(ctx); err != nil {
		return err
	}
	return mutex.Unlock(ctx)
}

func (s etcdClient) Session(ctx context.Context, key string, value []byte) error {
	session, err := newSession(s.client)
	if err != nil {
		return err
	}
	_, err = s.client.Put(ctx, key, string(value), etcd.WithLease(session.Lease()))
	return errors.Join(err, session.Close())
}

func (s etcdClient) Watch(ctx context.Context, prefix string, changed func([]byte)) error {
	responses := s.client.Watch(ctx, prefix, etcd.WithPrefix(), etcd.WithCreatedNotify())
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
