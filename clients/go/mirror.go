package evenkeel

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"sync"
)

// A Mirror is a local copy of a prefix that keeps itself up to date. It lags behind the cluster, keeps its contents
// through an outage, and lists again if it has missed changes. Once it is closed or cannot go on, as when its token is
// revoked, its reads return that error.
type Mirror struct {
	store  *Store
	prefix string
	cancel context.CancelCauseFunc
	done   chan struct{}
	// began gets the first outcome of the watch. Later ones are dropped.
	began chan error

	mu      sync.RWMutex
	records map[string]Record
	changed chan struct{}
	err     error
}

// Mirror returns once it has copied the records with a prefix, and a gateway has admitted its watch. The mirror then runs
// until it or the client is closed.
func (s *Store) Mirror(ctx context.Context, prefix string) (*Mirror, error) {
	m := &Mirror{store: s, prefix: prefix, done: make(chan struct{}), began: make(chan error, 1), changed: make(chan struct{})}
	watch, err := m.list(ctx)
	if err != nil {
		return nil, err
	}
	opening, cancel := s.cluster.withTimeout(ctx)
	defer cancel()
	ctx, m.cancel = context.WithCancelCause(s.cluster.ctx)
	// At the deadline, cancel the stream and wait for its error, which names the gateway's refusal if there was one.
	detach := context.AfterFunc(opening, func() { m.cancel(openerError{s.cluster.ended(opening)}) })
	s.cluster.spawn(func() { m.run(ctx, watch) })
	if err = <-m.began; errors.Is(err, ErrPositionNotAvailable) {
		// The watch was admitted, and run lists again.
		err = nil
	}
	if !detach() {
		err = cmp.Or(err, opening.Err())
	}
	if err != nil {
		m.Close()
		return nil, err
	}
	return m, nil
}

// Get returns a record, or an error that matches [ErrNotFound].
func (m *Mirror) Get(key string) (Record, error) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if m.err != nil {
		return Record{}, m.err
	}
	record, ok := m.records[key]
	if !ok {
		return Record{}, noRecord(key)
	}
	record.Value = bytes.Clone(record.Value)
	return record, nil
}

// Snapshot returns all records in key order.
func (m *Mirror) Snapshot() ([]Record, error) {
	m.mu.RLock()
	records, err := slices.Collect(maps.Values(m.records)), m.err
	m.mu.RUnlock()
	for i := range records {
		records[i].Value = bytes.Clone(records[i].Value)
	}
	slices.SortFunc(records, func(a, b Record) int { return strings.Compare(a.Key, b.Key) })
	return records, err
}

// Wait calls holds now and after each change, until it returns true.
func (m *Mirror) Wait(ctx context.Context, holds func() bool) error {
	for {
		m.mu.RLock()
		changed, err := m.changed, m.err
		m.mu.RUnlock()
		if err != nil || holds() {
			return err
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// Close stops the mirror.
func (m *Mirror) Close() {
	m.cancel(nil)
	<-m.done
}

func (m *Mirror) update(change func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	change()
	close(m.changed)
	m.changed = make(chan struct{})
}

// list replaces the contents, and returns a watch of the changes since.
func (m *Mirror) list(ctx context.Context) (*Watch, error) {
	var (
		records = map[string]Record{}
		cursor  Cursor
		token   []byte
	)
	for {
		page, err := m.store.page(ctx, m.prefix, token, token == nil)
		if err != nil {
			return nil, err
		}
		if token == nil {
			cursor = page.Cursor
		}
		for _, record := range page.Records {
			records[record.Key] = record
		}
		if token = page.Next; len(token) == 0 {
			m.update(func() { m.records = records })
			at, err := cursor.parse()
			return &Watch{cluster: m.store.cluster, prefix: m.prefix, at: at}, err
		}
	}
}

func (m *Mirror) run(ctx context.Context, watch *Watch) {
	defer close(m.done)
	defer m.cancel(nil)
	for failures := 0; ; failures++ {
		var err error
		if watch == nil {
			watch, err = m.list(ctx)
		}
		if err == nil {
			err = m.follow(ctx, watch, &failures)
		}
		if ctx.Err() != nil {
			err = ErrClosed
		}
		if errors.Is(err, ErrPositionNotAvailable) {
			watch = nil
		} else if !isTransient(err) {
			m.update(func() { m.records, m.err = nil, err })
			return
		}
		m.store.cluster.log.Warn("evenkeel: a mirror is behind", "prefix", m.prefix, "error", err)
		m.store.cluster.sleep(ctx, backoff(failures))
	}
}

// follow applies each response at once, so that no reader sees half of a batch.
func (m *Mirror) follow(ctx context.Context, watch *Watch, failures *int) error {
	for response, err := range watch.responses(ctx) {
		select {
		case m.began <- err:
		default:
		}
		if err != nil {
			return err
		}
		*failures = 0
		if changes := slices.Collect(watch.advance(response)); len(changes) > 0 {
			m.update(func() { m.apply(changes) })
		}
	}
	panic("a subscription ends with an error")
}

func (m *Mirror) apply(changes []Change) {
	for _, change := range changes {
		switch {
		case m.records[change.Key].Position > change.Position:
			// Later pages of the list are ahead of the watch.
		case change.Deleted:
			delete(m.records, change.Key)
		default:
			m.records[change.Key] = change.Record
		}
	}
}
