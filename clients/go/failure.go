package evenkeel

import (
	"cmp"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	v1 "evenkeel/v1"
)

// A failure is the result of one attempt that did not succeed.
type failure struct {
	code    codes.Code
	message string
	// sent is false if the request certainly did not leave this process.
	sent bool
	// isOfLane means that it is no response to the request. The lane then decides whether to leave the gateway.
	isOfLane bool

	// isAboutTLS means that message is that of tlsProblem.
	isAboutTLS bool
	// mayLackStream means that a watch got no first response while others were open on its connection.
	mayLackStream bool
	// The remaining fields are set only if Evenkeel responded, rather than a proxy or the connection.
	fromEvenkeel bool
	reason       string
	metadata     map[string]string
	retryable    bool
	retryAfter   time.Duration
}

func failureOf(err error, sent bool) *failure {
	s := status.Convert(err)
	f := &failure{code: s.Code(), message: s.Message(), sent: sent}
	for _, detail := range s.Details() {
		switch detail := detail.(type) {
		case *errdetails.ErrorInfo:
			if detail.Domain == "evenkeel" {
				f.reason, f.metadata = detail.Reason, detail.Metadata
			}
		case *errdetails.RetryInfo:
			f.retryable, f.retryAfter = true, detail.RetryDelay.AsDuration()
		}
	}
	// gRPC gives a proxy's HTTP 404 the same code, but with a message.
	if f.reason == "UNKNOWN_METHOD" || f.reason == "" && f.code == codes.Unimplemented && f.message == "" {
		f.reason = "CLUSTER_VERSION_TOO_LOW"
		f.message = "the gateway is older than this client; upgrade the servers first"
	}
	f.fromEvenkeel = f.reason != ""
	return f
}

// failureOfStreamed takes nil for a response that this client does not understand, which leaves a write in doubt.
func failureOfStreamed(e *v1.WriteError) *failure {
	return &failure{
		code:         codes.Code(e.GetCode()),
		message:      e.GetMessage(),
		sent:         true,
		fromEvenkeel: e.GetReason() != "",
		reason:       e.GetReason(),
		metadata:     e.GetMetadata(),
		retryable:    e != nil && e.RetryAfterMs != nil,
		retryAfter:   time.Duration(e.GetRetryAfterMs()) * time.Millisecond,
	}
}

func (f *failure) String() string { return cmp.Or(f.message, f.code.String()) }

func (f *failure) explainTLS(id *identity) {
	if f.isAboutTLS {
		return
	}
	if problem := tlsProblem(f, id.tls != nil); problem != "" {
		f.message, f.isAboutTLS = problem, true
	}
}

// isTransient reports whether the same request may succeed later.
func (f *failure) isTransient() bool {
	switch f.code {
	case codes.Unavailable, codes.DeadlineExceeded, codes.Aborted, codes.Canceled:
		return true
	}
	return !f.fromEvenkeel || f.retryable || f.reason == "SLOW_WATCHER"
}

// isVerdict reports whether the request itself was judged, so that every attempt had the same result.
func (f *failure) isVerdict() bool {
	return f.fromEvenkeel && (f.code == codes.FailedPrecondition || f.code == codes.InvalidArgument)
}

func (f *failure) isOverload() bool { return f.fromEvenkeel && f.code == codes.ResourceExhausted }

// isSilence reports whether the attempt ran out of time without a response.
func (f *failure) isSilence() bool { return !f.fromEvenkeel && f.code == codes.DeadlineExceeded }

// didNothing reports whether the attempt certainly wrote nothing.
func (f *failure) didNothing() bool {
	if f.fromEvenkeel {
		return f.reason != "OUTCOME_UNKNOWN" && f.reason != "BROKER_MISBEHAVED"
	}
	return !f.sent
}

func (f *failure) refusal() error {
	return &RefusedError{Reason: f.reason, Message: f.String(), Metadata: f.metadata, code: f.code}
}
