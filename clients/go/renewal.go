package evenkeel

import (
	"context"
	"errors"
	"sync"

	v3 "evenkeel/v3"
)

const renewalKeyBytesMax = 1 << 20

// An action is the method that is applied to each record of a session that still has its revision.
type action string

const (
	renewing  action = v3.Records_Renew_FullMethodName
	releasing action = v3.Records_Release_FullMethodName
)

// progress takes some records, those among them that have changed or gone, and when their request was sent.
type progress func(records []*sessionRecord, changed map[*sessionRecord]bool, sent instant)

// apply makes one call, unless the keys are too long for that.
func (s *Session) apply(ctx context.Context, a action, records []*sessionRecord, done progress) error {
	return inParallel(bySize(records), func(part []*sessionRecord) error { return s.inOneCall(ctx, a, part, done) })
}

func (s *Session) inOneCall(ctx context.Context, a action, records []*sessionRecord, done progress) error {
	c, request, response := s.store.cluster, &v3.SessionRequest{Fence: s.store.fence}, new(v3.SessionResponse)
	for _, record := range records {
		request.Records = append(request.Records, &v3.Held{Key: []byte(record.key), Revision: record.revision.message()})
	}
	call := &call{method: string(a), timeout: s.ttl, attemptTimeout: min(c.attemptTimeout, s.ttl/3), isRenewal: a == renewing}
	if err := c.invoke(ctx, call, request, response); err != nil {
		return err
	}
	changed := map[*sessionRecord]bool{}
	for _, index := range response.Lost {
		if uint64(index) < uint64(len(records)) {
			changed[records[index]] = true
		}
	}
	done(records, changed, call.sent)
	return nil
}

func bySize(records []*sessionRecord) (parts [][]*sessionRecord) {
	start, size := 0, 0
	for i, record := range records {
		if size += len(record.key); size >= renewalKeyBytesMax || i == len(records)-1 {
			parts = append(parts, records[start:i+1])
			start, size = i+1, 0
		}
	}
	return parts
}

func inParallel[T any](items []T, f func(T) error) error {
	errs := make([]error, len(items))
	var all sync.WaitGroup
	for i, item := range items {
		all.Go(func() { errs[i] = f(item) })
	}
	all.Wait()
	return errors.Join(errs...)
}
