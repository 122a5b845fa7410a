package evenkeel

import (
	"cmp"
	"context"
	"errors"
	"iter"

	"google.golang.org/protobuf/proto"

	v1 "evenkeel/v1"
	v2 "evenkeel/v2"
	v3 "evenkeel/v3"
)

// A Change is one event of a watch. For a delete, the record has its key and last version, and no value.
type Change struct {
	Record
	Deleted bool
	// Expired means that the delete is the end of the record's TTL.
	Expired bool
}

// A Watch is a position in the changes of some keys. It holds a stream only during a loop over [Watch.Changes], so
// there is nothing to close. It is not safe for concurrent use.
type Watch struct {
	cluster     *cluster
	prefix, key string
	at          *positions
	// wasAdmitted is as in a subscription, over all loops.
	wasAdmitted bool
}

// Watch returns a watch of a prefix that misses no change after this call. It fails with [ErrOverloaded] if the
// gateways are at a limit. With [After] it fails for no outage, and leaves other refusals to [Watch.Changes].
func (s *Store) Watch(ctx context.Context, prefix string, opts ...WatchOption) (*Watch, error) {
	w := &Watch{cluster: s.cluster, prefix: prefix}
	if after := gather(opts).after; after != nil {
		return w.openAfter(ctx, *after)
	}
	page, err := s.page(ctx, prefix, nil, true, WithPageSize(1))
	if err == nil {
		w.at, err = page.Cursor.parse()
	}
	if err == nil {
		_, err = w.admit(ctx)
	}
	if err != nil {
		return nil, err
	}
	return w, nil
}

// WatchKey is like [Store.Watch], for one key.
func (s *Store) WatchKey(ctx context.Context, key string, opts ...WatchOption) (*Watch, error) {
	if key == "" {
		return nil, invalidf("EMPTY_KEY", "the key is empty: name one, or watch all keys with Watch")
	}
	w := &Watch{cluster: s.cluster, key: key}
	if after := gather(opts).after; after != nil {
		return w.openAfter(ctx, *after)
	}
	start, err := w.admit(ctx)
	if err != nil {
		return nil, err
	}
	w.at = newPositions(start.ClusterUuid)
	w.at.reach(start.PartitionId, start.Position)
	return w, nil
}

// admit fails unless a gateway admits a watch of the same keys from now. It returns the first response.
// That reserves nothing for the stream of [Watch.Changes].
func (w *Watch) admit(ctx context.Context) (*v2.WatchResponse, error) {
	return first[v2.WatchResponse](ctx, w.cluster, w.subscription(newPositions("")))
}

// openAfter fails only for a bad cursor or at a limit. Its trial starts from now, so that no backlog is fetched twice.
func (w *Watch) openAfter(ctx context.Context, cursor Cursor) (_ *Watch, err error) {
	if w.at, err = cursor.parse(); err != nil {
		return nil, err
	}
	trial := w.subscription(newPositions(""))
	trial.isTrial = true
	for _, err = range subscribe[v2.WatchResponse](ctx, w.cluster, trial) {
		break
	}
	if errors.Is(err, ErrOverloaded) {
		return nil, err
	}
	return w, nil
}

// Cursor returns the position just after the last change that was yielded. Pass it to [After].
func (w *Watch) Cursor() Cursor { return w.at.cursor() }

// Changes yields each change once, in order within its partition. It resumes at any gateway, and yields an error as its
// last item if it cannot for a minute, or when ctx ends. Another loop continues where the last one has stopped.
//
// After [ErrPositionNotAvailable], changes were missed: list again, or use a [Mirror].
func (w *Watch) Changes(ctx context.Context) iter.Seq2[Change, error] {
	return func(yield func(Change, error) bool) {
		for response, err := range w.responses(ctx) {
			if err != nil {
				yield(Change{}, err)
				return
			}
			for change := range w.advance(response) {
				if !yield(change, nil) {
					return
				}
				// This comes before the cursor moves past the next change.
				if err := w.cluster.ended(ctx); err != nil {
					yield(Change{}, err)
					return
				}
			}
		}
	}
}

func (w *Watch) responses(ctx context.Context) iter.Seq2[*v2.WatchResponse, error] {
	return subscribe[v2.WatchResponse](ctx, w.cluster, w.subscription(w.at))
}

func (w *Watch) subscription(at *positions) subscription {
	s := subscription{method: v3.Records_Watch_FullMethodName, resumeTimeout: resumeTimeout, wasAdmitted: w.wasAdmitted}
	s.request = func() proto.Message {
		return &v3.WatchRequest{Prefix: []byte(w.prefix), Key: []byte(w.key), After: at.messages(), ClusterUuid: at.cluster}
	}
	return s
}

// advance yields a response's new changes, and moves the cursor past each before it does.
func (w *Watch) advance(response *v2.WatchResponse) iter.Seq[Change] {
	return func(yield func(Change) bool) {
		at, partition, events := w.at, response.PartitionId, response.Events
		w.wasAdmitted = true
		at.cluster = cmp.Or(response.ClusterUuid, at.cluster)
		for seen := at.inside[partition]; seen > 0 && len(events) > 0; seen-- {
			if events[0].Record.GetPosition() > at.reached[partition]+1 {
				break
			}
			events = events[1:]
		}
		if len(events) == 0 {
			at.reach(partition, response.Position)
		}
		for i, event := range events {
			switch position := event.Record.GetPosition(); {
			case i == len(events)-1:
				at.reach(partition, response.Position)
			case events[i+1].Record.GetPosition() == position:
				at.reach(partition, position-1)
				at.inside[partition]++
			default:
				at.reach(partition, position)
			}
			if !yield(Change{recordOf(event.Record), event.Kind == v1.WatchEvent_KIND_DELETE, event.Expired}) {
				return
			}
		}
	}
}
