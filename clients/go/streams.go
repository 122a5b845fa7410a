package evenkeel

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
)

const (
	resumeTimeout = time.Minute
	// A gateway sends something on a watch at least every 6 s.
	silenceMax = 9 * time.Second
)

// A subscription is a stream of responses that is opened again when it breaks.
type subscription struct {
	method string
	// request is called for each attempt.
	request func() proto.Message
	// resumeTimeout is how long the stream may stay broken, or 0 for no limit.
	resumeTimeout time.Duration
	// quiet means that the gateway shows progress with empty messages.
	quiet bool
	// wasAdmitted means that a gateway has served the stream before. Until then, a limit fails it within the client's timeout.
	wasAdmitted bool
	// isTrial ends the stream at the first failure, unless a limit has refused it.
	isTrial bool
	// silences counts the streams in a row that were given up. Each doubles silenceMax, for a large message on a slow link.
	silences int
}

// message is a pointer to the generated type M.
type message[M any] interface {
	*M
	proto.Message
}

// subscribe yields responses until an error. It holds a stream only while the loop runs, and starts no goroutine.
func subscribe[M any, P message[M]](ctx context.Context, c *cluster, s subscription) iter.Seq2[P, error] {
	return func(yield func(P, error) bool) {
		var (
			s         = s
			failures  int
			hasWarned bool
			brokenAt  time.Time
			// limit is the last refusal at a limit since the last response, and limitedAt the time of the very first.
			limit, last *failure
			limitedAt   time.Time
			a           *attempt
		)
		err := c.ended(ctx)
		for err == nil {
			index := c.gateways.preferred.Load()
			a = &attempt{
				route:    route{c.gateways.addresses[index], forWatches},
				identity: c.credentials.current(),
				began:    uptime(),
				timeout:  c.attemptTimeout << min(failures, 3),
			}
			f := c.onLink(a, func(l *link, silent context.Context) *failure {
				return receive(ctx, silent, c, l, a, &s, func(response P) bool {
					failures = 0
					last = nil
					limit = nil
					hasWarned = false
					s.wasAdmitted = true
					// gRPC still delivers what it has buffered.
					if err := c.ended(ctx); err != nil {
						yield(nil, err)
						return false
					}
					return yield(response, nil)
				})
			})
			if f == nil {
				return
			}
			if err = c.ended(ctx); err != nil {
				break
			}
			if c.isFinal(a, f) {
				yield(nil, f.refusal())
				return
			}
			f.explainTLS(a.identity)
			if (f.isAboutTLS || f.mayLackStream) && !hasWarned || f.isOverload() && limit == nil {
				hasWarned = true
				c.warnOfStream(a, f)
			}
			last = f
			if failures == 0 {
				brokenAt = time.Now()
			}
			if f.isOverload() {
				limit = f
				limitedAt = cmp.Or(limitedAt, time.Now())
			}
			c.gateways.leave(index)
			pause := max(backoff(failures), f.retryAfter)
			isRefused := limit != nil && !s.wasAdmitted
			if isRefused {
				// Another gateway may be down, which says less.
				last = limit
			}
			if isRefused && time.Since(limitedAt)+pause >= c.timeout || !isRefused && s.isTrial ||
				s.resumeTimeout != 0 && time.Since(brokenAt) >= s.resumeTimeout {
				err = context.DeadlineExceeded
				break
			}
			c.sleep(ctx, pause)
			failures++
			err = c.ended(ctx)
		}
		if last != nil {
			err = gaveUp(s.method, new(doubt), last, a.address, err)
		}
		yield(nil, err)
	}
}

func (c *cluster) warnOfStream(a *attempt, f *failure) {
	c.log.Warn("evenkeel: a stream cannot connect, and keeps trying", "gateway", a.address, "error", f.message)
}

var errSilent = errors.New("the gateway is silent")

// receive makes one attempt. It returns nil if handle has returned false.
func receive[M any, P message[M]](ctx, silent context.Context, c *cluster, l *link, a *attempt, s *subscription, handle func(P) bool) *failure {
	ctx, cancel := context.WithCancelCause(outgoing(ctx, a.identity, "evenkeel-progress", "true"))
	defer cancel(nil)
	watchdog := time.AfterFunc(a.timeout, func() { cancel(errSilent) })
	defer watchdog.Stop()
	defer context.AfterFunc(silent, func() { cancel(errSilent) })()

	began := time.Now()
	hasResponded := false
	stream, err := l.conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, s.method)
	if err == nil {
		err = stream.SendMsg(s.request())
	}
	for err == nil {
		response := P(new(M))
		if err = stream.RecvMsg(response); err != nil {
			break
		}
		watchdog.Stop()
		hasResponded = true
		l.responses.Add(1)
		// Not sooner: small messages of other partitions may precede the one that was too slow.
		if time.Since(began) >= silenceMax {
			s.silences = 0
		}
		isProgress := s.quiet && proto.Size(response) == 0
		if !isProgress && !handle(response) {
			return nil
		}
		watchdog.Reset(silenceMax << min(s.silences, 4))
	}
	switch {
	case context.Cause(ctx) == errSilent:
		s.silences++
		f := &failure{code: codes.DeadlineExceeded, message: errSilent.Error()}
		if others := c.links.others(l); !hasResponded && others > 0 {
			f.mayLackStream = true
			f.message = fmt.Sprintf("no response while %d other watches are open; a proxy may limit the streams of a "+
				"connection, so raise that limit or watch a prefix", others)
		}
		return f
	case err == io.EOF:
		return &failure{code: codes.Unavailable, message: "the gateway ended the stream"}
	}
	return failureOf(err, true)
}

// first returns a subscription's first response, as a call would.
func first[M any, P message[M]](ctx context.Context, c *cluster, s subscription) (response P, err error) {
	var limit *failure
	err = c.retry(ctx, &call{method: s.method, purpose: forWatches}, c.gateways, func(a *attempt) *failure {
		f := c.onLink(a, func(l *link, silent context.Context) *failure {
			return receive(ctx, silent, c, l, a, &s, func(r P) bool { response = r; return false })
		})
		if f != nil && f.isOverload() && limit == nil {
			limit = f
			c.warnOfStream(a, f)
		}
		return f
	})
	if limit != nil && errors.Is(err, ErrUnavailable) {
		err = gaveUp(s.method, new(doubt), limit, "", context.DeadlineExceeded)
	}
	return response, err
}
