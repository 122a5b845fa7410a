package evenkeel

import (
	"context"
	"fmt"

	v1 "evenkeel/v1"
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
	call := &call{method: v3.Records_Write_FullMethodName, isOrdinary: !takesLock(b.ops)}
	if !onlyReads(b.ops) {
		call.doubt = &b.doubt
	}
	request := &v3.WriteRequest{RequestId: b.id, Fence: b.fence}
	for _, op := range b.ops {
		if err := op.validate(); err != nil {
			return nil, err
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
