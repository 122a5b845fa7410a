package evenkeel

import (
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
	// isForLease means that the batch takes a lock, or renews or releases a session's records.
	isForLease bool
}

func (s *Store) newBatch(ops []Op) *batch {
	return &batch{cluster: s.cluster, fence: s.fence, ops: ops, id: s.cluster.requestIDs.borrow(takesLock(ops)), isForLease: takesLock(ops)}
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
	call := &call{method: v2.Records_Write_FullMethodName, isOrdinary: !b.isForLease}
	if !onlyReads(b.ops) {
		call.doubt = &b.doubt
	}
	request := &v3.WriteRequest{RequestId: b.id, Fence: b.fence}
	for _, op := range b.ops {
		if err := op.validate(); err != nil {
			return nil, err
		}
		if op.kind >= opUpdate {
			call.method = v3.Records_Write_FullMethodName
		}
		request.Operations = append(request.Operations, op.message())
	}
	response, err := invokeShared(ctx, b.cluster, call, request, (*v3.StreamedResponse).GetWritten)
	if err != nil {
		return nil, err
	}
	if len(response.Results) != len(b.ops) {
		return nil, fmt.Errorf("%w: the gateway sent %d results for %d operations", ErrOutcomeUnknown, len(response.Results), len(b.ops))
	}
	results := make([]Result, len(response.Results))
	for i, r := range response.Results {
		results[i] = Result{
			Partition: int(response.PartitionId),
			Position:  response.Position,
			Existed:   r.Existed,
			Version:   r.Version,
			Token:     response.Token,
			Sum:       r.GetValue(),
		}
		if b.ops[i].writesRecord() {
			results[i].Revision = revisionOf(response.Revision)
		}
		if r.Record != nil {
			record := recordOf(r.Record)
			results[i].Record = &record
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
