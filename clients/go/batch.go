package evenkeel

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	v1 "evenkeel/v1"
	v2 "evenkeel/v2"
	v3 "evenkeel/v3"
)

// A batch is operations with their request id. Until finish it can be sent again, and still applies at most once.
type batch struct {
	cluster *cluster
	fence   *v1.Fence
	ops     []Op
	id      *v1.RequestId
	doubt   doubt
}

func (s *Store) newBatch(ops []Op) *batch {
	return &batch{cluster: s.cluster, fence: s.fence, ops: ops, id: s.cluster.requestIDs.borrow(takesLock(ops))}
}

func takesLock(ops []Op) bool { return len(ops) == 1 && ops[0].kind == opLock }

func (b *batch) finish() { b.cluster.requestIDs.giveBack(b.id) }

func (b *batch) send(ctx context.Context) ([]Result, error) {
	b.doubt.hasFallback = takesLock(b.ops)
	results, err := b.call(ctx)
	if b.doubt.hasFallback && errors.Is(err, ErrTooOld) {
		// Below cluster version 0.5, a lock is an ordinary record.
		lock := b.ops[0]
		b.ops = []Op{OpPut(lock.key, lock.value, IfAbsent(), WithTTL(*lock.ttl))}
		return b.send(ctx)
	}
	return results, err
}

func (b *batch) call(ctx context.Context) ([]Result, error) {
	// evenkeel.v3 extends the messages of evenkeel.v2, which older gateways know too.
	c, call := b.cluster, &call{method: v2.Records_Write_FullMethodName}
	if !onlyReads(b.ops) {
		call.doubt = &b.doubt
	}
	plain := b.fence == nil && len(b.ops) > 0
	for _, op := range b.ops {
		if err := op.validate(); err != nil {
			return nil, err
		}
		if op.kind >= opUpdate {
			call.method = v3.Records_Write_FullMethodName
		}
		plain = plain && op.isPlain()
		call.size += len(op.key) + len(op.value) + 16
	}
	if plain = plain && call.size <= streamedBytesMax; plain {
		c.streamable.Add(1)
		defer c.streamable.Add(-1)
	}
	// A write in doubt must go on until its outcome is known.
	if call.size > streamedBytesMax && b.doubt.since == 0 {
		var cancel context.CancelFunc
		ctx, cancel = c.withTimeout(ctx)
		defer cancel()
		free := c.largeWrites.admit(ctx, c.ctx.Done())
		if free == nil {
			return nil, gaveUp(call.method, &b.doubt, tooManyWrites(), "", cmp.Or(c.ended(ctx), context.DeadlineExceeded))
		}
		defer free()
	}
	var results []Result
	err := c.retry(ctx, call, c.gateways, func(a attempt) *failure {
		return c.onLink(a, func(l *link, silent context.Context) (f *failure) {
			if plain {
				if results, f = b.stream(ctx, silent, l, a); results != nil || f != nil {
					return f
				}
			}
			results, f = b.invoke(ctx, silent, l, a)
			return f
		})
	})
	if err == nil && len(results) != len(b.ops) {
		return nil, fmt.Errorf("%w: the gateway sent %d results for %d operations", ErrOutcomeUnknown, len(results), len(b.ops))
	}
	for i := range results {
		if !b.ops[i].writesRecord() {
			results[i].Revision = Revision{}
		}
	}
	return results, err
}

func (b *batch) invoke(ctx, silent context.Context, l *link, a attempt) ([]Result, *failure) {
	request, response := &v3.WriteRequest{RequestId: b.id, Fence: b.fence}, new(v3.WriteResponse)
	for _, op := range b.ops {
		request.Operations = append(request.Operations, op.message())
	}
	if f := l.invoke(ctx, silent, a, request, response); f != nil {
		return nil, f
	}
	results := make([]Result, len(response.Results))
	for i, r := range response.Results {
		results[i] = Result{
			Partition: int(response.PartitionId),
			Position:  response.Position,
			Existed:   r.Existed,
			Version:   r.Version,
			Revision:  revisionOf(response.Revision),
			Token:     response.Token,
			Sum:       r.GetValue(),
		}
		if r.Record != nil {
			record := recordOf(r.Record)
			results[i].Record = &record
		}
	}
	return results, nil
}

// stream returns two nils if the batch needs a call.
func (b *batch) stream(ctx, silent context.Context, l *link, a attempt) ([]Result, *failure) {
	request := &v1.StreamedWrite{RequestId: b.id}
	for _, op := range b.ops {
		request.Operations = append(request.Operations, op.plainMessage())
	}
	response, f := l.writes.write(ctx, silent, b.cluster, l, a, request)
	if response == nil {
		return nil, f
	}
	results := make([]Result, len(response.Results))
	for i, r := range response.Results {
		results[i] = Result{
			Partition: int(response.PartitionId),
			Position:  response.Position,
			Existed:   r.Existed,
			Version:   r.Version,
			Revision:  revisionOf(response.Revision),
		}
	}
	return results, nil
}

func onlyReads(ops []Op) bool {
	gets := false
	for _, op := range ops {
		if op.kind != opGet && op.kind != opCheck {
			return false
		}
		gets = gets || op.kind == opGet
	}
	return gets
}
