package evenkeel

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"path"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"
)

// A large request gets the time that it takes at this rate.
const bytesPerSecondMin = 512 << 10

// With so many attempts in flight, a renewal could wait too long behind them.
const busyAttempts = 16

// A pace tells the gateway how to size a page: small, by how quickly the last one got through, or for one large record.
type pace string

const paceStart, paceContinue, paceLarge pace = "start", "continue", "large"

// An attempt with a large record gets so many attempt timeouts. By default that is enough for 1 MiB at 1 Mbit/s.
const largeRecordTimeouts = 6

// A cluster is what a client shares with everything that it opens.
type cluster struct {
	// ctx ends when the client has closed.
	ctx                     context.Context
	cancel                  context.CancelFunc
	gateways, apis          *ring
	timeout, attemptTimeout time.Duration
	credentials             *credentials
	log                     logger
	links                   links
	// lanes maps each laneKey that has been used to its *lane.
	lanes      sync.Map
	requestIDs requestIDs
	holdings   holdings
	// releaseWaits is for how long callers have waited for releases since a call last succeeded.
	releaseWaits atomic.Int64
	// attempts counts those of calls that are in flight.
	attempts atomic.Int32
	// wasBusy stays set, because writes that have timed out no longer count, and may still fill the connection.
	wasBusy atomic.Bool

	mu         sync.Mutex
	background sync.WaitGroup
}

// spawn runs f in a goroutine for which Close waits. So f must end with c.ctx, and run no callback.
func (c *cluster) spawn(f func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.ctx.Err() != nil {
		go f()
	} else {
		c.background.Go(f)
	}
}

func (c *cluster) disconnect() {
	c.mu.Lock()
	c.cancel()
	c.mu.Unlock()
	c.links.close()
	c.background.Wait()
}

// sleep returns false if ctx or the client has ended first.
func (c *cluster) sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
		return c.ended(ctx) == nil
	case <-ctx.Done():
	case <-c.ctx.Done():
	}
	return false
}

// ended returns why a call must stop, if it must.
func (c *cluster) ended(ctx context.Context) error {
	if c.ctx.Err() != nil {
		return ErrClosed
	}
	err := ctx.Err()
	// Any other cause may be the refusal of another call, as in an errgroup, and must not pass for this one's.
	if err != nil && context.Cause(ctx) == ErrLost {
		return fmt.Errorf("%w: %w", err, ErrLost)
	}
	if opener, ok := context.Cause(ctx).(openerError); ok {
		return opener.error
	}
	return err
}

// An openerError ends a handle's own context with the error of the call that was opening the handle.
type openerError struct{ error }

// withTimeout gives ctx the client's timeout, unless it has a deadline.
func (c *cluster) withTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, c.timeout)
}

func backoff(failures int) time.Duration {
	limit := min(20*time.Millisecond<<min(failures, 6), time.Second)
	return limit/2 + rand.N(limit/2)
}

// A doubt is what the attempts of one write may have done. It outlives a call that is abandoned.
type doubt struct {
	// since is when the first attempt was sent that may have been applied, or 0.
	since instant
}

// A call is one request with all its attempts.
type call struct {
	method string
	// timeout replaces the client's, for a context without a deadline.
	timeout time.Duration
	// deadline replaces both, unless it is zero.
	deadline time.Time
	// attemptTimeout replaces the client's.
	attemptTimeout time.Duration
	// doubt is nil unless the call writes.
	doubt      *doubt
	isLongPoll bool
	isRenewal  bool
	purpose    purpose
	// isOrdinary marks the application's gets, lists and writes. What leases, pools and elections need is never streamed.
	isOrdinary bool
	header     []string
	size       int
	// pace is set for a list.
	pace pace

	// sent is set to when the last attempt was sent, if any was. It stays 0 for a get or a list.
	sent instant
}

// An attempt is one request to one address.
type attempt struct {
	route
	index    int32
	identity *identity
	// The timeout of a single call counts from began. On a stream, it waits until the call's deadline. Both are uptimes.
	began, timeout, deadline time.Duration
	// offset counts the gateways that have turned the call away in this round.
	offset int32
	// endsIfSilent means that a single call ends before its timeout if a stream finds its gateway silent.
	endsIfSilent bool
	// call is nil for a subscription.
	call *call

	// wasLost means that the attempt was also sent on a stream that has ended without its response.
	wasLost bool
	// leave replaces the stream that has responded, if one has.
	leave func()
}

func (a *attempt) wentTo(r *ring, index int32) {
	a.index = index
	a.address = r.addresses[index]
}

// invoke makes a unary call.
func (c *cluster) invoke(ctx context.Context, call *call, request, response proto.Message) error {
	call.size = proto.Size(request)
	return c.retry(ctx, call, c.gateways, func(a *attempt) *failure { return c.invokeOnce(ctx, a, request, response) })
}

func (c *cluster) invokeOnce(ctx context.Context, a *attempt, request, response proto.Message) *failure {
	return c.onLink(a, func(l *link, silent context.Context) *failure { return l.invoke(ctx, silent, a, request, response) })
}

// onLink makes an attempt that is no request on a stream. It must end as one that has timed out once silent has ended.
func (c *cluster) onLink(a *attempt, send func(l *link, silent context.Context) *failure) (f *failure) {
	l, err := c.links.acquire(a.route, a.identity.tls)
	if err != nil {
		return &failure{code: codes.Unavailable, message: err.Error()}
	}
	defer c.links.release(l)
	silent := context.Background()
	if a.endsIfSilent {
		silent = l.silent
		end := c.beginSingle()
		defer func() { end(uptime()-a.began, f == nil) }()
	}
	before := l.responses.Load()
	if f = send(l, silent); f == nil || f.fromEvenkeel {
		l.responses.Add(1)
	}
	if f != nil {
		c.noteFailure(l, f)
		// After an outage TCP may wait long before it sends again. The stream looks after the connection that it uses.
		if l.purpose != forCalls && f.isSilence() && a.timeout >= time.Second && l.responses.Load() == before {
			c.links.forget(l)
		}
	}
	return f
}

// noteFailure looks for a better connection if the failure may be due to this one.
func (c *cluster) noteFailure(l *link, f *failure) {
	if l.keepsAddresses && !f.sent && !f.fromEvenkeel {
		c.links.forget(l)
	} else if f.isTransient() {
		c.search(l)
	}
}

func transferTime(bytes int) time.Duration {
	return time.Duration(bytes) * time.Second / bytesPerSecondMin
}

func (l *link) invoke(ctx, silent context.Context, a *attempt, request, response proto.Message) *failure {
	ctx, cancel := context.WithTimeout(outgoing(ctx, a.identity, a.call.header...), a.began+a.timeout-uptime())
	defer cancel()
	defer context.AfterFunc(silent, cancel)()
	if a.call.pace != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "evenkeel-pace", string(a.call.pace))
	}
	// gRPC names the peer only if the call got a stream on a connection.
	var p peer.Peer
	switch err := l.conn.Invoke(ctx, a.call.method, request, response, grpc.Peer(&p)); {
	case err == nil:
		return nil
	case silent.Err() != nil:
		return &failure{code: codes.DeadlineExceeded, message: errSilent.Error(), sent: p.Addr != nil}
	default:
		return failureOf(err, p.Addr != nil)
	}
}

// deadline returns when a call must end. The timeout replaces the client's, unless it is 0.
func (c *cluster) deadline(ctx context.Context, timeout time.Duration) time.Time {
	if deadline, ok := ctx.Deadline(); ok {
		return deadline
	}
	return time.Now().Add(cmp.Or(timeout, c.timeout))
}

// retry makes attempts at the ring's addresses until one succeeds, Evenkeel refuses, or the time is up.
func (c *cluster) retry(ctx context.Context, call *call, r *ring, send func(*attempt) *failure) error {
	deadline := call.deadline
	if deadline.IsZero() {
		deadline = c.deadline(ctx, call.timeout)
	}
	transfer := min(transferTime(call.size), time.Until(deadline)/2)
	patience := max(cmp.Or(call.attemptTimeout, c.attemptTimeout), transfer)
	d := cmp.Or(call.doubt, new(doubt))
	var (
		silence     time.Duration
		last        *failure
		lastAt      string
		tlsFailures int
	)
	if call.pace == paceLarge {
		// The attempt then waits as long, even if the gateway seems silent.
		silence = largeRecordTimeouts * c.attemptTimeout
	}
	if r == c.gateways {
		c.reviewIfDue()
	}
	first := r.preferred.Load()
	for index, failures := first, 1; ; index, failures = r.next(index), failures+1 {
		if err := c.ended(ctx); err != nil {
			return gaveUp(call.method, d, last, lastAt, err)
		}
		left := time.Until(deadline)
		a := &attempt{
			route:    route{r.addresses[index], call.purpose},
			index:    index,
			identity: c.credentials.current(),
			began:    uptime(),
			// Under load responses are late, and a retry adds to the load. So attempts get longer.
			timeout: min(max(patience, silence), left),
			offset:  int32((failures - 1) % len(r.addresses)),
			// Only once, so that a wrong verdict cannot keep a call from succeeding.
			endsIfSilent: silence == 0 && !call.isLongPoll && call.size <= smallBytesMax,
			call:         call,
		}
		a.deadline = a.began + left
		// A new connection may be refused, so every other round of the gateways uses the usual ones.
		if call.isRenewal && c.wasBusy.Load() && (failures-1)/len(r.addresses)%2 == 0 {
			a.purpose = forRenewals
		}
		// No lease depends on when a read was sent, so reads save the system call.
		var sent instant
		if call.doubt != nil || !call.isOrdinary {
			sent = now()
		}
		if c.attempts.Add(1) == busyAttempts {
			c.wasBusy.Store(true)
		}
		f := send(a)
		c.attempts.Add(-1)
		ended := uptime()
		if index = a.index; failures == 1 {
			first = index
		}
		if f == nil || f.sent || a.wasLost {
			call.sent = sent
		}
		if call.doubt != nil {
			if a.wasLost && d.since == 0 {
				d.since = sent
			}
			d.note(f, sent)
		}
		if f == nil {
			// A gateway ends a long poll with success even if the cluster has no majority.
			if !call.isLongPoll {
				r.succeeded(first, index, ended)
				r.servedAt.Store(int64(ended))
				c.releaseWaits.Store(0)
			}
			return nil
		}
		f.explainTLS(a.identity)
		if f.isAboutTLS {
			tlsFailures++
		} else {
			tlsFailures = 0
		}
		// A client that has worked before may be in the middle of a rotation.
		if tlsFailures >= len(r.addresses) && d.since == 0 && r.servedAt.Load() == 0 {
			return fmt.Errorf("%w: cannot connect to %s: %s", ErrUnavailable, a.address, f)
		}
		if f.isSilence() {
			silence += a.timeout
			if call.pace == paceContinue {
				call.pace = paceStart
			}
		}
		// An attempt that the deadline has cut short says less than the one before, and a dead gateway less than TLS.
		if last == nil || (!f.isSilence() || a.timeout >= patience) && (f.sent || !last.isAboutTLS) {
			last, lastAt = f, a.address
		}
		if c.isFinal(a, f) && d.since == 0 {
			return f.refusal()
		}
		if err := c.ended(ctx); err != nil && !errors.Is(err, context.DeadlineExceeded) {
			// Callers that cancel before the attempt's timeout would stay with a silent gateway for ever.
			if !call.isLongPoll && !f.isOfLane {
				r.failed(index, a.began, ended)
			}
			return gaveUp(call.method, d, nil, "", err)
		}
		if !f.isOfLane && r.failed(index, a.began, ended) && a.leave != nil {
			a.leave()
		}
		var pause time.Duration
		if failures >= len(r.addresses) || f.isOverload() {
			pause = max(backoff(failures), f.retryAfter)
		}
		if pause >= time.Until(deadline) {
			return gaveUp(call.method, d, last, lastAt, context.DeadlineExceeded)
		}
		c.sleep(ctx, pause)
	}
}

// note records an attempt's result; f is nil for a success.
func (d *doubt) note(f *failure, sent instant) {
	switch {
	case f != nil && f.isVerdict() && !f.isOfLane:
		// A leader that has the request id gives the outcome of an earlier attempt. Other refusals leave it open.
		d.since = 0
	case d.since == 0 && (f == nil || !f.didNothing()):
		d.since = sent
	}
}

// isFinal tells the failures that end a call or a stream from those after which another attempt may succeed.
func (c *cluster) isFinal(a *attempt, f *failure) bool {
	return !f.isTransient() && (f.code != codes.Unauthenticated || !c.credentials.isRotating(a.identity))
}

// gaveUp returns the error of a call that has stopped without a result, for the reason why.
func gaveUp(method string, d *doubt, last *failure, address string, why error) error {
	var detail string
	if last != nil {
		detail = fmt.Sprintf("; last at %s: %s", address, last)
	}
	switch method = path.Base(method); {
	case d.since != 0 && errors.Is(why, ErrClosed):
		return fmt.Errorf("%w: %s may have been applied before the client was closed", ErrOutcomeUnknown, method)
	case d.since != 0:
		return fmt.Errorf("%w: %s may have been applied: %w%s", ErrOutcomeUnknown, method, why, detail)
	case !errors.Is(why, context.DeadlineExceeded):
		return why
	case last != nil && last.isOverload():
		return fmt.Errorf("%w: %w", last.refusal(), why)
	}
	return fmt.Errorf("%w: %s: %w%s", ErrUnavailable, method, why, detail)
}
