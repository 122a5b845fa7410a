package evenkeel

import (
	"bytes"
	"cmp"
	"time"

	v1 "evenkeel/v1"
	v2 "evenkeel/v2"
	v3 "evenkeel/v3"
)

// An Op is one operation of a [Store.Batch].
type Op struct {
	kind       opKind
	key        string
	value      []byte
	by         int64
	ttl        *time.Duration
	conditions []*v1.Precondition
}

type opKind int

const (
	opPut opKind = iota + 1
	opDelete
	opCheck
	opTouch
	opIncrement
	opUpdate
	opSetTTL
	opGet
	opLock
)

// newOp copies the value, since a write that is abandoned may still be sent.
func newOp[O option](kind opKind, key string, value []byte, opts []O) Op {
	o := gather(opts)
	return Op{kind: kind, key: key, value: bytes.Clone(value), ttl: o.ttl, conditions: o.conditions}
}

// OpPut is [Store.Put] in a batch.
func OpPut(key string, value []byte, opts ...WriteOption) Op { return newOp(opPut, key, value, opts) }

// OpUpdate is [Store.Update] in a batch.
func OpUpdate(key string, value []byte, cond ...Condition) Op {
	return newOp(opUpdate, key, value, cond)
}

// OpDelete is [Store.Delete] in a batch.
func OpDelete(key string, cond ...Condition) Op { return newOp(opDelete, key, nil, cond) }

// OpTouch is [Store.Touch] in a batch.
func OpTouch(key string, cond ...Condition) Op { return newOp(opTouch, key, nil, cond) }

// OpPersist is [Store.Persist] in a batch.
func OpPersist(key string, cond ...Condition) Op { return newOp(opSetTTL, key, nil, cond) }

// OpSetTTL is [Store.SetTTL] in a batch.
func OpSetTTL(key string, ttl time.Duration, cond ...Condition) Op {
	op := newOp(opSetTTL, key, nil, cond)
	op.ttl = &ttl
	return op
}

// OpIncrement is [Store.Increment] in a batch.
func OpIncrement(key string, by int64, opts ...WriteOption) Op {
	op := newOp(opIncrement, key, nil, opts)
	op.by = by
	return op
}

// OpCheck makes a batch depend on a record that it does not write.
func OpCheck(key string, cond Condition) Op { return newOp(opCheck, key, nil, []Condition{cond}) }

// OpGet reads a record into [Result.Record].
func OpGet(key string, cond ...Condition) Op { return newOp(opGet, key, nil, cond) }

func (op Op) validate() error {
	switch {
	case op.kind == 0:
		return invalidf("EMPTY_OPERATION", "the zero Op is no operation: make one with OpPut or a similar function")
	case len(op.conditions) > 1:
		return invalidf("BAD_PRECONDITION", "%q has %d conditions: give one, and the others with OpCheck", op.key, len(op.conditions))
	}
	return nil
}

// writesRecord reports whether op gives its record a new revision.
func (op Op) writesRecord() bool {
	return op.kind != opDelete && op.kind != opCheck && op.kind != opTouch && op.kind != opGet
}

// message leaves it to the gateway to refuse a TTL that is out of range.
func (op Op) message() *v3.BatchOperation {
	key := []byte(op.key)
	p := cmp.Or(op.conditions...)
	var ttl *uint64
	if op.ttl != nil {
		ms := uint64(max(op.ttl.Milliseconds(), 0))
		ttl = &ms
	}
	m := new(v3.BatchOperation)
	switch op.kind {
	case opPut:
		m.Operation = &v3.BatchOperation_Put{Put: &v2.BatchPut{Key: key, Value: op.value, Precondition: p, TtlMs: ttl}}
	case opDelete:
		m.Operation = &v3.BatchOperation_Delete{Delete: &v1.BatchDelete{Key: key, Precondition: p}}
	case opCheck:
		m.Operation = &v3.BatchOperation_Check{Check: &v2.BatchKey{Key: key, Precondition: p}}
	case opTouch:
		m.Operation = &v3.BatchOperation_Touch{Touch: &v2.BatchKey{Key: key, Precondition: p}}
	case opIncrement:
		by := op.by
		m.Operation = &v3.BatchOperation_Increment{Increment: &v2.BatchIncrement{Key: key, By: &by, Precondition: p, TtlMs: ttl}}
	case opUpdate:
		m.Operation = &v3.BatchOperation_Update{Update: &v3.BatchUpdate{Key: key, Value: op.value, Precondition: p}}
	case opSetTTL:
		m.Operation = &v3.BatchOperation_SetTtl{SetTtl: &v3.BatchSetTtl{Key: key, Precondition: p, TtlMs: ttl}}
	case opGet:
		m.Operation = &v3.BatchOperation_Get{Get: &v2.BatchKey{Key: key, Precondition: p}}
	case opLock:
		m.Operation = &v3.BatchOperation_Lock{Lock: &v3.BatchLock{Key: key, Value: op.value, TtlMs: *ttl}}
	}
	return m
}
