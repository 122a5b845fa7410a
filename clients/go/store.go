package evenkeel

import (
	"cmp"
	"context"
	"iter"
	"math"
	"time"

	v1 "evenkeel/v1"
	v2 "evenkeel/v2"
	v3 "evenkeel/v3"
)

// A Store has the calls on records. Clients, grants and locks embed one, which writes with their fence. A function
// that should work with any of them can take a *Store.
type Store struct {
	cluster *cluster
	fence   *v1.Fence
	// raised is set for a grant, and guard for a key lock.
	raised *raisedFences
	guard  *guard
	// held is the context of a pool's lock. Partitions learn of its end only from the next holder.
	held context.Context
}

func (s *Store) checkHeld() error {
	if s.held != nil && s.held.Err() != nil {
		return lockEnded(s.fence.Pool)
	}
	return nil
}

// Put replaces a record and its TTL.
func (s *Store) Put(ctx context.Context, key string, value []byte, opts ...WriteOption) (Result, error) {
	return s.do(ctx, OpPut(key, value, opts...))
}

// Update changes the value of a record that exists, and keeps its TTL and time of expiry.
func (s *Store) Update(ctx context.Context, key string, value []byte, cond ...Condition) (Result, error) {
	return s.do(ctx, OpUpdate(key, value, cond...))
}

// Delete deletes a record, if there is one.
func (s *Store) Delete(ctx context.Context, key string, cond ...Condition) (Result, error) {
	return s.do(ctx, OpDelete(key, cond...))
}

// Increment adds to a number in decimal text, and returns the sum. No record counts as 0.
func (s *Store) Increment(ctx context.Context, key string, by int64, opts ...WriteOption) (int64, error) {
	result, err := s.do(ctx, OpIncrement(key, by, opts...))
	return result.Sum, err
}

// Touch restarts the TTL of a record that exists. Watches do not see it.
func (s *Store) Touch(ctx context.Context, key string, cond ...Condition) (Result, error) {
	return s.do(ctx, OpTouch(key, cond...))
}

// SetTTL replaces and restarts the TTL of a record that exists.
func (s *Store) SetTTL(ctx context.Context, key string, ttl time.Duration, cond ...Condition) (Result, error) {
	return s.do(ctx, OpSetTTL(key, ttl, cond...))
}

// Persist removes the TTL of a record that exists.
func (s *Store) Persist(ctx context.Context, key string, cond ...Condition) (Result, error) {
	return s.do(ctx, OpPersist(key, cond...))
}

func (s *Store) do(ctx context.Context, op Op) (Result, error) {
	results, err := s.Batch(ctx, op)
	if err != nil {
		return Result{}, err
	}
	return results[0], nil
}

// Batch applies operations to keys of one partition, all or none, and returns a result for each. An operation sees the
// effects of those before it. [Client.Colocate] keeps keys in one partition.
func (s *Store) Batch(ctx context.Context, ops ...Op) ([]Result, error) {
	if err := s.checkHeld(); err != nil {
		return nil, err
	}
	if s.guard != nil {
		return s.guard.batch(ctx, s, ops)
	}
	return s.batch(ctx, ops)
}

func (s *Store) batch(ctx context.Context, ops []Op) (results []Result, err error) {
	send := func() (partition int, err error) {
		b := s.newBatch(ops)
		defer b.finish()
		if results, err = b.send(ctx); len(results) > 0 {
			partition = results[0].Partition
		}
		return partition, err
	}
	if onlyReads(ops) {
		err = s.read(ctx, send)
	} else {
		_, err = send()
	}
	if err != nil {
		return nil, err
	}
	return results, nil
}

// Get returns a record, or an error that matches [ErrNotFound].
func (s *Store) Get(ctx context.Context, key string, opts ...ReadOption) (Record, error) {
	request := &v1.GetRequest{Key: []byte(key), Consistency: gather(opts).consistency()}
	var response *v2.GetResponse
	err := s.read(ctx, func() (_ int, err error) {
		call := &call{method: v2.Records_Get_FullMethodName, isOrdinary: true}
		response, err = invokeShared(ctx, s.cluster, call, request, (*v3.StreamedResponse).GetFound)
		return int(response.GetPartitionId()), err
	})
	if err != nil {
		return Record{}, err
	}
	if response.Record == nil {
		return Record{}, noRecord(key)
	}
	return recordOf(response.Record), nil
}

// List yields the records with a prefix in key order, and fetches pages as it goes. An error is the last item.
func (s *Store) List(ctx context.Context, prefix string, opts ...ListOption) iter.Seq2[Record, error] {
	return func(yield func(Record, error) bool) {
		for token := []byte(nil); ; {
			page, err := s.page(ctx, prefix, token, token == nil, opts...)
			if err != nil {
				yield(Record{}, err)
				return
			}
			for _, record := range page.Records {
				if err := s.cluster.ended(ctx); err != nil {
					yield(Record{}, gaveUp("List", new(doubt), nil, "", err))
					return
				}
				if !yield(record, nil) {
					return
				}
			}
			if token = page.Next; len(token) == 0 {
				return
			}
		}
	}
}

// Page returns one page of a list. The token is nil for the first, and then the [Page.Next] of the one before.
func (s *Store) Page(ctx context.Context, prefix string, token []byte, opts ...ListOption) (Page, error) {
	return s.page(ctx, prefix, token, false, opts...)
}

func (s *Store) page(ctx context.Context, prefix string, token []byte, beginsScan bool, opts ...ListOption) (Page, error) {
	// A page does not name the partitions in which it found nothing.
	if s.raised != nil && !s.raised.snapshot().all {
		if err := s.raiseFence(ctx); err != nil {
			return Page{}, err
		}
	}
	o := gather(opts)
	request, response := &v3.ListRequest{
		Prefix:      []byte(prefix),
		PageSize:    int32(min(max(cmp.Or(o.pageSize, 1000), -1), math.MaxInt32)),
		PageToken:   token,
		Consistency: o.consistency(),
		Start:       []byte(o.start),
		End:         []byte(o.end),
		KeysOnly:    o.keysOnly,
	}, new(v2.ListResponse)
	call := &call{method: v3.Records_List_FullMethodName, attemptTimeout: 2 * s.cluster.attemptTimeout, pace: paceContinue, isOrdinary: true}
	if beginsScan {
		call.pace = paceStart
	}
	ctx, cancel := s.cluster.withTimeout(ctx)
	defer cancel()
	err := s.cluster.invoke(ctx, call, request, response)
	if err == nil && len(response.Records) == 0 && len(response.NextPageToken) > 0 {
		call.pace = paceLarge
		err = s.cluster.invoke(ctx, call, request, response)
	}
	if err != nil {
		return Page{}, err
	}
	at := newPositions(response.ClusterUuid)
	for _, p := range response.Positions {
		at.reach(p.PartitionId, p.Position)
	}
	page := Page{Records: make([]Record, len(response.Records)), Next: response.NextPageToken, Cursor: at.cursor()}
	for i, record := range response.Records {
		page.Records[i] = recordOf(record)
	}
	return page, nil
}
