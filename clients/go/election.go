package evenkeel

import (
	"context"
	"iter"

	"google.golang.org/protobuf/proto"

	v3 "evenkeel/v3"
)

// A Leadership is the key lock of an election's leader.
type Leadership struct{ *KeyLock }

// A Leader is the record of an election's key lock.
type Leader struct {
	Record
	// Token is that of the leader's lock.
	Token uint64
}

// Campaign waits until this process leads the election key, as [Scope.LockKey] does. Observers see value.
func (s *Scope) Campaign(ctx context.Context, key string, value []byte, opts ...TTLOption) (*Leadership, error) {
	return leadership(s.lockKey(ctx, key, value, true, opts))
}

// TryCampaign is like [Scope.Campaign], but fails with [ErrLocked] if there is a leader.
func (s *Scope) TryCampaign(ctx context.Context, key string, value []byte, opts ...TTLOption) (*Leadership, error) {
	return leadership(s.lockKey(ctx, key, value, false, opts))
}

func leadership(lock *KeyLock, err error) (*Leadership, error) {
	if err != nil {
		return nil, err
	}
	return &Leadership{lock}, nil
}

// Proclaim changes the value that observers see. It fails with [ErrFenced] if this process no longer leads.
func (l *Leadership) Proclaim(ctx context.Context, value []byte) error {
	_, err := l.Update(ctx, l.Key(), value)
	return err
}

// Resign gives up the leadership, as [KeyLock.Unlock] does.
func (l *Leadership) Resign(ctx context.Context) error { return l.Unlock(ctx) }

// Observe yields an election's leader now and after each change, or nil while there is none. It outlasts any outage,
// and may skip a state that is already over. An error is the last item. If a limit refuses the observer, and no gateway
// admits it within the client's timeout, the first item is an error that matches [ErrOverloaded].
func (s *Store) Observe(ctx context.Context, key string) iter.Seq2[*Leader, error] {
	return s.observe(ctx, &v3.ObserveRequest{Key: []byte(key)})
}

func (s *Store) observe(ctx context.Context, observed *v3.ObserveRequest) iter.Seq2[*Leader, error] {
	request := func() proto.Message { return observed }
	responses := subscribe[v3.ObserveResponse](ctx, s.cluster, subscription{method: v3.Elections_Observe_FullMethodName, request: request})
	return func(yield func(*Leader, error) bool) {
		type state struct {
			revision Revision
			version  uint64
		}
		var last *state
		for response, err := range responses {
			if err != nil {
				yield(nil, err)
				return
			}
			current := state{revisionOf(response.Leader.GetRevision()), response.Leader.GetVersion()}
			if response.Unchanged || last != nil && *last == current {
				continue
			}
			last = &current
			var leader *Leader
			if response.Leader != nil {
				leader = &Leader{recordOf(response.Leader), response.Token}
			}
			if !yield(leader, nil) {
				return
			}
		}
	}
}
