package evenkeel

import (
	"context"
	"errors"
	"slices"
	"strconv"
	"sync"

	v3 "evenkeel/v3"
)

const (
	renewalKeyBytesMax = 1 << 20
	renewalBatchMax    = 500
)

// An action is done to each record of a session that still has its revision.
type action struct {
	method string
	op     func(key string, cond ...Condition) Op
}

var (
	renewing  = action{v3.Records_Renew_FullMethodName, OpTouch}
	releasing = action{v3.Records_Release_FullMethodName, OpDelete}
)

// progress takes some records, those among them that have changed or gone, and when their request was sent.
type progress func(records []*sessionRecord, changed map[*sessionRecord]bool, sent instant)

// apply makes one call, unless the keys are too long for that or the gateways too old.
func (s *Session) apply(ctx context.Context, a action, records []*sessionRecord, done progress) error {
	err := inParallel(bySize(records), func(part []*sessionRecord) error { return s.inOneCall(ctx, a, part, done) })
	if !errors.Is(err, ErrTooOld) {
		return err
	}
	return inParallel(byPartition(records), func(part []*sessionRecord) error {
		sent := now()
		changed, err := s.inBatch(ctx, a, part)
		if err == nil {
			done(part, changed, sent)
		}
		return err
	})
}

func (s *Session) inOneCall(ctx context.Context, a action, records []*sessionRecord, done progress) error {
	c, request, response := s.store.cluster, &v3.SessionRequest{Fence: s.store.fence}, new(v3.SessionResponse)
	for _, record := range records {
		request.Records = append(request.Records, &v3.Held{Key: []byte(record.key), Revision: record.revision.message()})
	}
	call := &call{method: a.method, timeout: s.ttl, attemptTimeout: min(c.attemptTimeout, s.ttl/3), isRenewal: a.method == renewing.method}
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

// inBatch takes records of one partition, and returns those that have changed or gone.
func (s *Session) inBatch(ctx context.Context, a action, records []*sessionRecord) (map[*sessionRecord]bool, error) {
	changed := map[*sessionRecord]bool{}
	for rest := slices.Clone(records); len(rest) > 0; {
		var ops []Op
		for _, record := range rest {
			ops = append(ops, a.op(record.key, IfRevision(record.revision)))
		}
		b := s.store.newBatch(ops)
		b.isForLease = true
		_, err := b.send(ctx)
		b.finish()
		index, ok := failedOperation(err)
		if !ok || index >= len(rest) || !errors.Is(err, ErrPreconditionFailed) {
			return changed, err
		}
		changed[rest[index]] = true
		rest = slices.Delete(rest, index, index+1)
	}
	return changed, nil
}

// failedOperation returns the index of the operation for which a batch was refused.
func failedOperation(err error) (index int, ok bool) {
	var refused *RefusedError
	if !errors.As(err, &refused) {
		return 0, false
	}
	index, err = strconv.Atoi(refused.Metadata["operation"])
	return index, err == nil && index >= 0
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

func byPartition(records []*sessionRecord) (parts [][]*sessionRecord) {
	partitions := map[int][]*sessionRecord{}
	for _, record := range records {
		partitions[record.partition] = append(partitions[record.partition], record)
	}
	for _, some := range partitions {
		parts = slices.AppendSeq(parts, slices.Chunk(some, renewalBatchMax))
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
