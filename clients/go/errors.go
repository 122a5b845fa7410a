package evenkeel

import (
	"context"
	"errors"
	"fmt"
	"unicode/utf8"

	"google.golang.org/grpc/codes"
)

// The outcomes of a call that did not succeed. Test for them with [errors.Is]. If the call's context has ended, the
// error matches the context's too.
var (
	// ErrRefused matches every [RefusedError]. Nothing was written.
	ErrRefused = errors.New("evenkeel: refused")
	// ErrUnavailable means that no gateway served the call in time. Nothing was written.
	ErrUnavailable = errors.New("evenkeel: unavailable")
	// ErrOutcomeUnknown means that a write may have been applied. Only reading the record can tell.
	ErrOutcomeUnknown = errors.New("evenkeel: outcome unknown")
	// ErrClosed means that the client or the mirror was closed. Nothing was written.
	ErrClosed = errors.New("evenkeel: closed")
	// ErrLocked means that the lock is held, perhaps by this client: locks are not reentrant.
	ErrLocked = errors.New("evenkeel: the lock is held")
)

// The kinds of [RefusedError].
var (
	ErrInvalidArgument      = errors.New("evenkeel: invalid argument")
	ErrNotFound             = errors.New("evenkeel: not found")
	ErrPreconditionFailed   = errors.New("evenkeel: precondition failed")
	ErrFenced               = errors.New("evenkeel: fenced")
	ErrPositionNotAvailable = errors.New("evenkeel: position not available")
	ErrOverloaded           = errors.New("evenkeel: overloaded")
	ErrTooOld               = errors.New("evenkeel: the servers are older than the client")
	ErrUnauthenticated      = errors.New("evenkeel: unauthenticated")
	ErrPermissionDenied     = errors.New("evenkeel: permission denied")
)

// ErrLost is the [context.Cause] of the context of a session, lock or grant that has ended without being released.
var ErrLost = errors.New("evenkeel: the lease is lost")

var errMemberGone = errors.New("evenkeel: member gone")

var kindByReason = map[string]error{
	"PRECONDITION_FAILED":     ErrPreconditionFailed,
	"FENCED":                  ErrFenced,
	"POSITION_NOT_AVAILABLE":  ErrPositionNotAvailable,
	"CLUSTER_VERSION_TOO_LOW": ErrTooOld,
	"MEMBER_GONE":             errMemberGone,
}

var kindByCode = map[codes.Code]error{
	codes.InvalidArgument:   ErrInvalidArgument,
	codes.OutOfRange:        ErrInvalidArgument,
	codes.NotFound:          ErrNotFound,
	codes.ResourceExhausted: ErrOverloaded,
	codes.Unauthenticated:   ErrUnauthenticated,
	codes.PermissionDenied:  ErrPermissionDenied,
}

// A RefusedError is a refusal by Evenkeel or by this client, never by a proxy. Nothing was written.
type RefusedError struct {
	// Reason is one of the gRPC reference, such as "VALUE_TOO_LARGE". It is empty if the reference has none.
	Reason string
	// Message is for people.
	Message string
	// Metadata has the reason's details, such as "operation", the index of the operation that failed a batch.
	Metadata map[string]string

	code  codes.Code
	cause error
}

func (e *RefusedError) Error() string { return "evenkeel: " + e.Message }

// Unwrap returns the cause of bad input, such as a file's error.
func (e *RefusedError) Unwrap() error { return e.cause }

// Is reports whether target is [ErrRefused], or the kind of e.
func (e *RefusedError) Is(target error) bool {
	kind, ok := kindByReason[e.Reason]
	if !ok {
		kind = kindByCode[e.code]
	}
	return target == ErrRefused || target == kind
}

func refusef(reason, format string, args ...any) error {
	return &RefusedError{Reason: reason, Message: fmt.Sprintf(format, args...)}
}

func invalidf(reason, format string, args ...any) error {
	err := fmt.Errorf(format, args...)
	return &RefusedError{Reason: reason, Message: err.Error(), code: codes.InvalidArgument, cause: errors.Unwrap(err)}
}

func noRecord(key string) error {
	return &RefusedError{Reason: "NO_RECORD", Message: fmt.Sprintf("no record %q", key), code: codes.NotFound}
}

// checkText refuses what protobuf cannot encode. gRPC would report it like a broken connection.
func checkText(reason string, texts ...string) error {
	for _, text := range texts {
		if !utf8.ValidString(text) {
			return invalidf(reason, "%q is not UTF-8", text)
		}
	}
	return nil
}

// isTransient reports whether a waiter or a lease should try again after err.
func isTransient(err error) bool {
	return errors.Is(err, ErrUnavailable) || errors.Is(err, ErrOutcomeUnknown) || errors.Is(err, ErrOverloaded)
}

// contextErr returns ctx's error, or else err's text without its kind.
func contextErr(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}
	return errors.New(err.Error())
}
