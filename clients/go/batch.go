package evenkeel

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	v1 "evenkeel/v1"
	v3 "evenkeel/v3"
)

// A batch is operations with their request id. Until finish it can be sent again, and still applies at most once.
type batch struct {
	cluster *cluster
	fence   *v1.Fence
	ops     []Op
	// loan is zero until the batch is first sent.
	loan  loan
	doubt doubt
	// wasLogged means that its partition has seen its id.
	wasLogged bool
}

func (s *Store) newBatch(ops []Op) *batch {
	return &batch{cluster: s.cluster, fence: s.fence, ops: ops}
}

func takesLock(ops []Op) bool { return len(ops) == 1 && ops[0].kind == opLock }

func (b *batch) finish() {
	if b.loan.id.client != 0 {
		b.cluster.requestIDs.giveBack(b.loan, b.writtenKeys(), !b.wasLogged && b.doubt.since != 0, b.wasLogged)
	}
}

func (b *batch) writtenKeys() (keys []string) {
	for _, op := range b.ops {
		if op.kind != opGet && op.kind != opCheck {
			keys = append(keys, op.key)
		}
	}
	return keys
}

// borrowID gives the batch an id with which no abandoned write of its keys can be applied after it.
func (b *batch) borrowID(ctx context.Context, deadline time.Time) error {
	for b.loan.id.client == 0 {
		var first *barrier
		if b.loan, first = b.cluster.requestIDs.borrow(b.writtenKeys(), takesLock(b.ops)); first == nil {
			break
		}
		// Whether the condition holds does not matter.
		check := Op{kind: opCheck, key: first.key, conditions: []*v1.Precondition{{Condition: &v1.Precondition_MustExist{MustExist: true}}}}
		request := &v3.WriteRequest{RequestId: first.id.message(), Operations: []*v3.BatchOperation{check.message()}}
		call := &call{method: v3.Records_Write_FullMethodName, isOrdinary: true, deadline: deadline}
		if _, err := invokeShared(ctx, b.cluster, call, request, (*v3.StreamedResponse).GetWritten); !wasLogged(err) {
			return err
		}
		b.cluster.requestIDs.passed(first)
	}
	return nil
}

// wasLogged reports whether a write with this result has reached its partition's log.
func wasLogged(err error) bool {
	refusal, ok := errors.AsType[*RefusedError](err)
	return err == nil || ok && slices.Contains([]string{"PRECONDITION_FAILED", "SUPERSEDED", "REQUEST_ID_REUSED"}, refusal.Reason)
}

// send keeps its frame small, because it is on the stack of every call that waits.
func (b *batch) send(ctx context.Context) ([]Result, error) {
	deadline := b.cluster.deadline(ctx, 0)
	call := &call{method: v3.Records_Write_FullMethodName, isOrdinary: !takesLock(b.ops), deadline: deadline}
	if !onlyReads(b.ops) {
		call.doubt = &b.doubt
	}
	request, err := b.request()
	if err != nil {
		return nil, err
	}
	if err := b.borrowID(ctx, deadline); err != nil {
		return nil, err
	}
	request.RequestId = b.loan.id.message()
	response, err := invokeShared(ctx, b.cluster, call, request, (*v3.StreamedResponse).GetWritten)
	b.wasLogged = b.wasLogged || wasLogged(err)
	if err != nil {
		return nil, err
	}
	return b.results(response)
}

func (b *batch) request() (*v3.WriteRequest, error) {
	request := &v3.WriteRequest{Fence: b.fence}
	for _, op := range b.ops {
		if err := op.validate(); err != nil {
			return nil, err
		}
		request.Operations = append(request.Operations, op.message())
	}
	return request, nil
}

func (b *batch) results(response *v3.WriteResponse) ([]Result, error) {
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
