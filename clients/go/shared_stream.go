package evenkeel

import (
	"context"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	v3 "evenkeel/v3"
)

const (
	// With this many gets and writes in flight, a client opens a stream. Occasional callers keep none open.
	streamThreshold = 8
	// With this many, they wait for a stream that is opening. A burst of calls could keep the gateway from getting to it.
	burstThreshold = 4 * streamThreshold
	// A larger request is a call of its own, since others on the stream would wait for it.
	streamedBytesMax = 64 << 10
	// If a stream fails before it has had a result, the next begins no sooner than this long after it began.
	// A proxy may not pass streams at all.
	streamPause = 5 * time.Second
)

// A sharedStream carries the gets and writes of a link's callers, which costs client and gateway far less than a call
// for each. A request on it is just one attempt, so whatever happens to the stream, each caller recovers on its own.
type sharedStream struct {
	// callers counts the attempts in flight that could use the stream, including those that are single calls.
	callers atomic.Int32

	mu sync.Mutex
	// current takes new requests, and successor replaces it once it is open. Both may be nil. A stream that is neither
	// serves the requests that it has, until it is idle.
	current, successor *requestStream
	notBefore          time.Duration
}

// invokeShared makes a get or a write, with each attempt on the shared stream if it can be. The function result picks
// the counterpart of the single call's response.
func invokeShared[M any, P message[M]](ctx context.Context, c *cluster, call *call, request proto.Message, result func(*v3.StreamedResponse) P) (response P, err error) {
	call.size = proto.Size(request)
	err = c.retry(ctx, call, c.gateways, func(a attempt) *failure {
		return c.onLink(a, func(l *link, silent context.Context) *failure {
			if call.isOrdinary && call.size <= streamedBytesMax {
				l.shared.callers.Add(1)
				defer l.shared.callers.Add(-1)
				streamed, f := l.shared.exchange(ctx, silent, c, l, a, request)
				if response = result(streamed); response != nil || f != nil {
					return f
				}
				if streamed != nil && !streamed.GetTooLarge() {
					return failureOfStreamed(streamed.GetError())
				}
			}
			response = new(M)
			return l.invoke(ctx, silent, a, request, response)
		})
	})
	return response, err
}

// exchange makes one attempt on the stream. If both results are nil, nothing was sent, and the attempt needs a call.
func (w *sharedStream) exchange(ctx, silent context.Context, c *cluster, l *link, a attempt, request proto.Message) (*v3.StreamedResponse, *failure) {
	w.mu.Lock()
	s := w.choose(c, l, a)
	if s == nil {
		w.mu.Unlock()
		return nil, nil
	}
	r := s.enqueue(a, request)
	w.mu.Unlock()
	notify(s.wake)

	timer := time.NewTimer(r.tooLate - a.began)
	defer timer.Stop()
	for waits := true; waits; {
		select {
		case response := <-r.done:
			if response == nil && r.sent {
				return nil, &failure{code: codes.Unavailable, message: "the stream of requests has ended", sent: true}
			}
			return response, nil
		case <-ctx.Done():
			waits = false
		case <-silent.Done():
			waits = false
		case <-timer.C:
			left := r.deadline - uptime()
			w.mu.Lock()
			waits = r.sent && left > 0
			w.mu.Unlock()
			timer.Reset(left)
		}
	}

	w.mu.Lock()
	defer w.mu.Unlock()
	s.abandon(r.message.Tag)
	notify(s.wake)
	if ctx.Err() == context.Canceled {
		return nil, &failure{code: codes.Canceled, sent: r.sent}
	}
	return nil, &failure{code: codes.DeadlineExceeded, message: errSilent.Error(), sent: r.sent}
}

// choose returns the stream for an attempt, or nil. It opens one if that is due. The caller holds w.mu.
func (w *sharedStream) choose(c *cluster, l *link, a attempt) *requestStream {
	usable := func(s *requestStream) *requestStream {
		if s == nil || s.isSilent || s.isClosed {
			return nil
		}
		// The attempt may be the one with the outdated credentials.
		if s.identity != a.identity && s.identity != c.credentials.current() {
			return nil
		}
		return s
	}
	if w.successor != nil && w.successor.isOpen {
		w.current = w.successor
		w.successor = nil
	}
	w.current = usable(w.current)
	w.successor = usable(w.successor)

	callers := w.callers.Load()
	if w.successor == nil && (w.current == nil || a.began >= w.current.replaceAt) {
		if callers >= streamThreshold && a.began >= w.notBefore {
			w.successor = w.open(c, l, a.identity)
		} else {
			w.current = nil
		}
	}
	if w.current == nil && callers >= burstThreshold {
		return w.successor
	}
	return w.current
}

func (w *sharedStream) open(c *cluster, l *link, id *identity) *requestStream {
	ctx, cancel := context.WithCancel(outgoing(c.ctx, id, "evenkeel-optional-stream", "true"))
	s := newRequestStream(id, cancel)
	s.began = uptime()
	notify(s.wake)
	c.spawn(func() { w.receive(ctx, c, l, s) })
	c.spawn(func() { w.supervise(ctx, s) })
	return s
}

// receive opens a stream, and hands out its responses until it ends.
func (w *sharedStream) receive(ctx context.Context, c *cluster, l *link, s *requestStream) {
	defer w.end(s)
	stream, err := v3.NewRequestsClient(l.conn).Stream(ctx)
	if err != nil {
		return
	}
	c.spawn(func() { w.send(ctx, s, stream) })
	for {
		message, err := stream.Recv()
		if err != nil {
			return
		}
		w.mu.Lock()
		if !s.isOpen {
			s.replaceAt = uptime() + reviewInterval()
			notify(s.wake)
		}
		// A result of a retired stream counts too. Otherwise no new stream would last where every request is slow.
		if s.receive(message.Responses) {
			s.hadResult = true
			w.current.endSilence()
			w.successor.endSilence()
		}
		w.mu.Unlock()
	}
}

// send empties the queue.
func (w *sharedStream) send(ctx context.Context, s *requestStream, stream v3.Requests_StreamClient) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-s.wake:
		}
		// Callers that got their responses together can then share a message.
		runtime.Gosched()
		w.mu.Lock()
		requests := s.take(uptime())
		if s.hasUnsent() {
			notify(s.wake)
		}
		w.mu.Unlock()
		// After an error, receive still gets the responses that have arrived, and then the end of the stream.
		if len(requests) > 0 && stream.Send(&v3.StreamedRequests{Requests: requests}) != nil {
			return
		}
	}
}

// supervise gives a stream its ticks. The sender cannot, because flow control may block it.
func (w *sharedStream) supervise(ctx context.Context, s *requestStream) {
	ticker := time.NewTicker(streamTick)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
		w.mu.Lock()
		if s.tick() {
			s.cancel()
		}
		w.mu.Unlock()
	}
}

// end leaves each request that was sent in doubt, whatever has ended the stream.
func (w *sharedStream) end(s *requestStream) {
	w.mu.Lock()
	defer w.mu.Unlock()
	s.cancel()
	if hasFailed := !s.isClosed; hasFailed && !s.hadResult {
		w.notBefore = max(w.notBefore, s.began+streamPause)
	}
	s.isClosed = true
	for _, r := range s.waiting {
		r.done <- nil
	}
	clear(s.waiting)
}

// notify wakes the reader of a channel with room for one, without waiting for it.
func notify(wake chan<- struct{}) {
	select {
	case wake <- struct{}{}:
	default:
	}
}
