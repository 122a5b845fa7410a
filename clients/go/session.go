package evenkeel

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"
)

const sessionRecordsMax = 10_000

// A Scope is a [Store] that also opens sessions and key locks, which keep its fence. Clients and grants embed one.
type Scope struct{ Store }

// A Session keeps its records alive, and deletes them when it is closed. They expire if this process dies.
//
// A put or delete that is cancelled, or whose outcome is unknown, is completed in the background.
type Session struct {
	store   *Store
	ttl     time.Duration
	lease   *lease
	holding holding
	closed  chan struct{}
	wake    chan struct{}

	mu      sync.Mutex
	records map[string]*sessionRecord
	// puts have no outcome yet, so their records may have another revision.
	puts map[string]*sessionPut
}

type sessionRecord struct {
	key      string
	revision Revision
	// renewed is when the last successful write or renewal was sent. Session.mu guards it.
	renewed instant
}

type sessionPut struct {
	*batch
	done chan struct{}
}

// NewSession returns a session without records. It makes no call.
func (s *Scope) NewSession(opts ...TTLOption) (*Session, error) {
	ttl := gather(opts).leaseTTL()
	if ttl < time.Second || ttl > 365*24*time.Hour {
		return nil, invalidf("BAD_TTL", "the TTL is %v: give 1 s to 365 days", ttl)
	}
	session := &Session{
		store:   &s.Store,
		ttl:     ttl.Truncate(time.Millisecond),
		lease:   newLease(s.cluster.ctx),
		closed:  make(chan struct{}),
		wake:    make(chan struct{}, 1),
		records: map[string]*sessionRecord{},
		puts:    map[string]*sessionPut{},
	}
	session.holding = holding{done: make(chan struct{}), release: sync.OnceFunc(func() {
		close(session.closed)
		session.lease.cancel(nil)
	})}
	if err := s.cluster.holdings.add(&session.holding); err != nil {
		return nil, err
	}
	s.cluster.spawn(session.run)
	return session, nil
}

// Context ends when the session is closed. It ends with the cause [ErrLost] once one of the records may have expired,
// or somebody else has changed it.
func (s *Session) Context() context.Context { return s.lease }

// Close deletes the session's records. If ctx ends meanwhile, that goes on in the background. If ctx has ended already,
// as it may have in a deferred call, or is the session's own, Close waits all the same.
func (s *Session) Close(ctx context.Context) error { return s.store.cluster.release(ctx, &s.holding) }

// Put writes a record that lives as long as the session. It fails with [ErrFenced] once the session has ended.
func (s *Session) Put(ctx context.Context, key string, value []byte, cond ...Condition) (Result, error) {
	op := newOp(opPut, key, value, cond)
	op.ttl = &s.ttl
	return s.put(ctx, op)
}

// Delete deletes a record, if it is the session's.
func (s *Session) Delete(ctx context.Context, key string) error {
	ctx, cancel := s.store.cluster.withTimeout(ctx)
	defer cancel()
	if err := s.lockSettled(ctx, key); err != nil {
		return err
	}
	record := s.records[key]
	delete(s.records, key)
	s.mu.Unlock()
	if record == nil {
		return nil
	}
	err := s.inOneCall(ctx, releasing, []*sessionRecord{record}, func([]*sessionRecord, map[*sessionRecord]bool, instant) {})
	if err != nil && (isTransient(err) || ctx.Err() != nil) {
		s.store.cluster.releaseInBackground(func() { s.release([]*sessionRecord{record}) })
		return fmt.Errorf("%w: the delete of %q goes on in the background: %w", ErrOutcomeUnknown, key, contextErr(ctx, err))
	}
	return err
}

// lockSettled locks s.mu once no put of the key is in flight, which could otherwise overtake the next write.
func (s *Session) lockSettled(ctx context.Context, key string) error {
	for {
		s.mu.Lock()
		earlier := s.puts[key]
		if earlier == nil {
			return nil
		}
		s.mu.Unlock()
		select {
		case <-earlier.done:
		case <-ctx.Done():
			return fmt.Errorf("%w: an earlier put of %q has no outcome yet: %w", ErrUnavailable, key, ctx.Err())
		}
	}
}

func (s *Session) put(ctx context.Context, op Op) (Result, error) {
	ctx, cancel := s.store.cluster.withTimeout(ctx)
	defer cancel()
	if err := s.lockSettled(ctx, op.key); err != nil {
		return Result{}, err
	}
	if err := s.admit(op.key); err != nil {
		s.mu.Unlock()
		return Result{}, err
	}
	put := &sessionPut{batch: s.store.newBatch([]Op{op}), done: make(chan struct{})}
	s.puts[op.key] = put
	s.mu.Unlock()

	results, err := put.send(ctx)
	if err != nil && put.doubt.since != 0 {
		s.store.cluster.spawn(func() { s.settle(put) })
		return Result{}, err
	}
	isLate := s.isDue(put.doubt.since)
	s.endPut(ctx, put, results)
	if err != nil {
		return Result{}, err
	}
	if isLate && s.lease.Err() != nil {
		return Result{}, fmt.Errorf("%w: the put of %q was applied, but the session has ended meanwhile: open another", ErrOutcomeUnknown, op.key)
	}
	return results[0], nil
}

// isDue reports whether a record needs a renewal that was written or renewed then.
func (s *Session) isDue(renewed instant) bool { return renewed.add(s.ttl/3).left() <= 0 }

func (s *Session) admit(key string) error {
	switch {
	case s.store.cluster.ctx.Err() != nil:
		return ErrClosed
	case s.lease.Err() != nil:
		return refusef("FENCED", "the session is lost or closed: open another")
	case s.records[key] == nil && len(s.records)+len(s.puts) >= sessionRecordsMax:
		return invalidf("TOO_MANY_OPERATIONS", "a session has at most %d records: open another", sessionRecordsMax)
	}
	return s.store.checkHeld()
}

// settle repeats a put until it has an outcome. An attempt at a lock replaces no record, so it is repeated like a
// release. Any other put could replace a newer record, and is given up within a TTL of the session's end.
func (s *Session) settle(put *sessionPut) {
	c := s.store.cluster
	var results []Result
	send := func(ctx context.Context) (err error) {
		results, err = put.send(ctx)
		return err
	}
	if takesLock(put.ops) {
		// Without an outcome, the lock expires.
		_ = c.persist(send)
	} else {
		for isTransient(c.within(s.ttl, send)) && c.sleep(s.lease, backoff(6)) {
		}
	}
	s.endPut(s.lease, put, results)
}

// confirm returns the time from which a put's record is certain to live for a TTL. Any attempt in doubt may have
// written it, so after a slow put only a renewal can tell that it has time left.
func (s *Session) confirm(ctx context.Context, record *sessionRecord) instant {
	since := record.renewed
	if s.isDue(since) && s.lease.Err() == nil {
		// If it fails, the time of the put stands.
		_ = s.inOneCall(ctx, renewing, []*sessionRecord{record}, func(_ []*sessionRecord, changed map[*sessionRecord]bool, sent instant) {
			if !changed[record] {
				since = sent
			}
		})
	}
	return since
}

// endPut takes no results for a put that has failed.
func (s *Session) endPut(ctx context.Context, put *sessionPut, results []Result) {
	key, sent := put.ops[0].key, put.doubt.since
	if len(results) > 0 {
		sent = s.confirm(ctx, &sessionRecord{key, results[0].Revision, sent})
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(results) > 0 {
		if earlier := s.records[key]; earlier != nil {
			// The earlier revision was still there when it was last renewed.
			sent = max(sent, earlier.renewed)
		}
		s.records[key] = &sessionRecord{key, results[0].Revision, sent}
		s.lease.endBy(sent.add(s.ttl))
	}
	if sent != 0 && sent.add(s.ttl/10).left() < 0 {
		notify(s.wake)
	}
	delete(s.puts, key)
	close(put.done)
	put.finish()
}

func (s *Session) run() {
	s.keepAlive()
	// The holder of a lost session may still be stopping, so its records stay for as long as they were certain to.
	select {
	case <-s.closed:
	case <-s.store.cluster.ctx.Done():
	case <-time.After(s.lastExpiry().left()):
	}
	s.store.cluster.holdings.finish(&s.holding, s.cleanUp())
}

// lastExpiry returns the time from which all records may have expired.
func (s *Session) lastExpiry() instant {
	s.mu.Lock()
	defer s.mu.Unlock()
	last := now()
	for _, record := range s.records {
		last = max(last, record.renewed.add(s.ttl))
	}
	return last
}

func (s *Session) keepAlive() {
	c := s.store.cluster
	for attempts := 0; s.lease.Err() == nil; {
		records, oldest := s.review()
		if wait := oldest.add(s.ttl / 3).left(); wait > 0 {
			select {
			case <-time.After(wait):
			case <-s.wake:
			case <-s.lease.Done():
			}
			attempts = 0
			continue
		}
		ended := make(chan struct{})
		c.spawn(func() {
			defer close(ended)
			s.renew(records)
		})
		// If a renewal is slow, the next does not wait for it (a hedged request). A proxy may have sent it to a dead gateway.
		select {
		case <-ended:
		case <-time.After(s.ttl / 6):
		}
		// Records stay due after a failure, and while they are being rewritten.
		attempts++
		c.sleep(s.lease, min(backoff(attempts), s.lease.left()/4))
	}
}

func (s *Session) renew(records []*sessionRecord) {
	err := s.apply(s.lease, renewing, records, s.renewed)
	if errors.Is(err, ErrFenced) {
		s.lease.cancel(ErrLost)
	} else if err != nil && s.lease.Err() == nil {
		s.store.cluster.log.Warn("evenkeel: cannot renew a session", "error", err)
	}
	s.review()
}

// review moves the lease's end to when the first record may expire. It returns the records, and the oldest renewal.
func (s *Session) review() (records []*sessionRecord, oldest instant) {
	s.mu.Lock()
	defer s.mu.Unlock()
	oldest, end := now(), never
	for _, record := range s.records {
		records = append(records, record)
		oldest, end = min(oldest, record.renewed), min(end, record.renewed.add(s.ttl))
	}
	s.lease.endAt(end)
	return records, oldest
}

func (s *Session) renewed(records []*sessionRecord, changed map[*sessionRecord]bool, sent instant) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, record := range records {
		if !changed[record] {
			record.renewed = max(record.renewed, sent)
		} else if s.puts[record.key] == nil && s.records[record.key] == record {
			s.lease.cancel(ErrLost)
		}
	}
}

// cleanUp deletes the records, and then those that puts in flight turn out to have written.
func (s *Session) cleanUp() (err error) {
	for {
		s.mu.Lock()
		records, puts := slices.Collect(maps.Values(s.records)), slices.Collect(maps.Values(s.puts))
		clear(s.records)
		s.mu.Unlock()
		err = errors.Join(err, s.release(records))
		if len(puts) == 0 {
			return err
		}
		<-puts[0].done
	}
}

func (s *Session) release(records []*sessionRecord) error {
	return s.store.cluster.persist(func(ctx context.Context) error {
		return s.apply(ctx, releasing, records, func([]*sessionRecord, map[*sessionRecord]bool, instant) {})
	})
}
