package evenkeel

import (
	"cmp"
	"context"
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

// A Watch is a position in the changes of some keys. It uses the network only during a loop over [Watch.Changes], so
// there is nothing to close. It is not safe for concurrent use.
type Watch struct {
	cluster     *cluster
	prefix, key string
	at          *positions
}

// Watch returns a watch of a prefix that misses no change after this call.
func (s *Store) Watch(ctx context.Context, prefix string, opts ...WatchOption) (*Watch, error) {
	after := gather(opts).after
	if after == nil {
		page, err := s.page(ctx, prefix, nil, true, WithPageSize(1))
		if err == nil {
			err = s.tryWatch(ctx, prefix)
		}
		if err != nil {
			return nil, err
		}
		after = &page.Cursor
	}
	return s.watchAfter(*after, prefix, "")
}

// tryWatch fails unless a gateway admits a watch of the prefix.
func (s *Store) tryWatch(ctx context.Context, prefix string) error {
	_, err := first[v2.WatchResponse](ctx, s.cluster, v2.Records_Watch_FullMethodName, &v3.WatchRequest{Prefix: []byte(prefix)})
	return err
}

// WatchKey is like [Store.Watch], for one key.
func (s *Store) WatchKey(ctx context.Context, key string, opts ...WatchOption) (*Watch, error) {
	if key == "" {
		return nil, invalidf("EMPTY_KEY", "the key is empty: name one, or watch all keys with Watch")
	}
	if after := gather(opts).after; after != nil {
		return s.watchAfter(*after, "", key)
	}
	start, err := first[v2.WatchResponse](ctx, s.cluster, v3.Records_Watch_FullMethodName, &v3.WatchRequest{Key: []byte(key)})
	if err != nil {
		return nil, err
	}
	w := &Watch{cluster: s.cluster, key: key, at: newPositions(start.ClusterUuid)}
	w.at.reach(start.PartitionId, start.Position)
	return w, nil
}

func (s *Store) watchAfter(cursor Cursor, prefix, key string) (*Watch, error) {
	at, err := cursor.parse()
	if err != nil {
		return nil, err
	}
	return &Watch{s.cluster, prefix, key, at}, nil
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
	s := subscription{method: v2.Records_Watch_FullMethodName, resumeTimeout: resumeTimeout}
	if w.key != "" {
		s.method = v3.Records_Watch_FullMethodName
	}
	s.request = func() proto.Message {
		return &v3.WatchRequest{Prefix: []byte(w.prefix), Key: []byte(w.key), After: w.at.messages(), ClusterUuid: w.at.cluster}
	}
	return subscribe[v2.WatchResponse](ctx, w.cluster, s)
}

// advance yields a response's new changes, and moves the cursor past each before it does.
func (w *Watch) advance(response *v2.WatchResponse) iter.Seq[Change] {
	return func(yield func(Change) bool) {
		at, partition, events := w.at, response.PartitionId, response.Events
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
