package store

import (
	"context"
	"sync"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
)

// Nothing renews the lease of the locks, so it outlasts any benchmark.
const locksTTL = 24 * time.Hour

type etcdAPI struct {
	api
	// locks returns the lease that holds all locks.
	locks func() (string, error)
}

type rangeResponse struct {
	Kvs []struct {
		Value       []byte
		ModRevision string `json:"mod_revision"`
	}
}

func newEtcdAPI(a api) etcdAPI {
	s := etcdAPI{api: a}
	s.locks = sync.OnceValues(func() (string, error) { return s.grant(context.Background(), locksTTL) })
	return s
}

func (s etcdAPI) grant(ctx context.Context, ttl time.Duration) (string, error) {
	var lease struct{ ID string }
	err := s.post(ctx, "/v3/lease/grant", object{"TTL": int(ttl.Seconds())}, &lease)
	return lease.ID, err
}

func (s etcdAPI) Put(ctx context.Context, key string, value []byte) error {
	return s.post(ctx, "/v3/kv/put", object{"key": []byte(key), "value": value}, nil)
}

func (s etcdAPI) Get(ctx context.Context, key string) error {
	_, err := s.revision(ctx, key)
	return err
}

func (s etcdAPI) revision(ctx context.Context, key string) (string, error) {
	var found rangeResponse
	if err := s.post(ctx, "/v3/kv/range", object{"key": []byte(key)}, &found); err != nil {
		return "", err
	}
	if len(found.Kvs) == 0 {
		return "", errMissing(key)
	}
	return found.Kvs[0].ModRevision, nil
}

func (s etcdAPI) Swap(ctx context.Context, key string, value []byte) error {
	revision, err := s.revision(ctx, key)
	if err != nil {
		return err
	}
	isUnchanged := object{"key": []byte(key), "target": "MOD", "result": "EQUAL", "mod_revision": revision}
	var response struct{ Succeeded bool }
	err = s.post(ctx, "/v3/kv/txn", object{"compare": []object{isUnchanged}, "success": putsOf(value, key)}, &response)
	if err == nil && !response.Succeeded {
		return errChanged(key)
	}
	return err
}

func putsOf(value []byte, keys ...string) (puts []object) {
	for _, key := range keys {
		puts = append(puts, object{"request_put": object{"key": []byte(key), "value": value}})
	}
	return puts
}

func (s etcdAPI) Batch(ctx context.Context, keys []string, value []byte) error {
	return s.post(ctx, "/v3/kv/txn", object{"success": putsOf(value, keys...)}, nil)
}

func (s etcdAPI) Count(ctx context.Context, prefix string) (int, error) {
	var found rangeResponse
	err := s.post(ctx, "/v3/kv/range", object{"key": []byte(prefix), "range_end": []byte(etcd.GetPrefixRangeEnd(prefix))}, &found)
	return len(found.Kvs), err
}

func (s etcdAPI) Lock(ctx context.Context, key string) error {
	lease, err := s.locks()
	if err != nil {
		return err
	}
	var lock struct{ Key string }
	if err := s.post(ctx, "/v3/lock/lock", object{"name": []byte(key), "lease": lease}, &lock); err != nil {
		return err
	}
	return s.post(ctx, "/v3/lock/unlock", object{"key": lock.Key}, nil)
}

func (s etcdAPI) Session(ctx context.Context, key string, value []byte) error {
	lease, err := s.grant(ctx, TTL)
	if err != nil {
		return err
	}
	if err := s.post(ctx, "/v3/kv/put", object{"key": []byte(key), "value": value, "lease": lease}, nil); err != nil {
		return err
	}
	return s.post(ctx, "/v3/lease/revoke", object{"ID": lease}, nil)
}
