package store

import (
	"context"
	"errors"

	"evenkeel"
)

type evenkeelClient struct{ client *evenkeel.Client }

func connectEvenkeel(addresses []string) (Client, error) {
	client, err := evenkeel.New(evenkeel.WithGateways(addresses...))
	return evenkeelClient{client}, err
}

func (s evenkeelClient) Close() error { return s.client.Close() }

func (s evenkeelClient) Put(ctx context.Context, key string, value []byte) error {
	_, err := s.client.Put(ctx, key, value)
	return err
}

func (s evenkeelClient) Get(ctx context.Context, key string) error {
	_, err := s.client.Get(ctx, key)
	return err
}

func (s evenkeelClient) Swap(ctx context.Context, key string, value []byte) error {
	record, err := s.client.Get(ctx, key)
	if err == nil {
		_, err = s.client.Put(ctx, key, value, evenkeel.IfRevision(record.Revision))
	}
	return err
}

func (s evenkeelClient) Batch(ctx context.Context, keys []string, value []byte) error {
	var puts []evenkeel.Op
	for _, key := range keys {
		puts = append(puts, evenkeel.OpPut(key, value))
	}
	_, err := s.client.Batch(ctx, puts...)
	return err
}

func (s evenkeelClient) Count(ctx context.Context, prefix string) (int, error) {
	found := 0
	for _, err := range s.client.List(ctx, prefix) {
		if err != nil {
			return 0, err
		}
		found++
	}
	return found, nil
}

func (s evenkeelClient) Lock(ctx context.Context, key string) error {
	lock, err := s.client.LockKey(ctx, key, evenkeel.WithTTL(TTL))
	if err != nil {
		return err
	}
	return lock.Unlock(ctx)
}

func (s evenkeelClient) Session(ctx context.Context, key string, value []byte) error {
	session, err := s.client.NewSession(evenkeel.WithTTL(TTL))
	if err != nil {
		return err
	}
	_, err = session.Put(ctx, key, value)
	return errors.Join(err, session.Close(ctx))
}

func (s evenkeelClient) Watch(ctx context.Context, prefix string, changed func([]byte)) error {
	watch, err := s.client.Watch(ctx, prefix)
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
