package evenkeel

import (
	"context"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	v1 "evenkeel/v1"
	v3 "evenkeel/v3"
)

const (
	// With this many gets and writes in flight, a client opens a stream. Occasional callers keep none open.
	streamThreshold = 8
	// With this many, they wait for a stream that is opening. A burst of calls could keep the gateway from getting to it.
	burstThreshold = 4 * streamThreshold
	// A larger request is a call of its own, since others on the stream would wait for it.
	streamedBytesMax = 64 << 10
	// A message takes no further request once it has this size.
	messageBytesMax = 512 << 10
	// About what a request's tag, timeout and framing add to a message.
	envelopeBytes = 16
	streamIdleMax = time.Second
	// After a stream has failed, requests are calls for this long. A proxy may not pass streams at all.
	streamPause = 5 * time.Second
)

// A sharedStream carries the gets and writes of a link's callers, which costs client and gateway far less than a call
// for each. A request on it is just one attempt, so whatever happens to the stream, each caller recovers on its own.
type sharedStream struct {
	// callers counts the attempts in flight that could use the stream, including those that are single calls.
	callers atomic.Int32

	mu sync.Mutex
	// current takes new requests, and may be nil. A stream that was replaced serves those that it has, until it is idle.
	current   *requestStream
	notBefore time.Duration
}

// A requestStream is one call of Requests.Stream.
type requestStream struct {
	identity *identity
	cancel   context.CancelFunc
	wake     chan struct{}

	// The remaining fields are guarded by sharedStream.mu.
	isAccepted bool
	// waiting has the requests whose callers still wait, by tag. Those above takenTag are the queue of the sender, so a
	// request that is abandoned leaves nothing behind.
	waiting           map[uint64]*streamedRequest
	takenTag, lastTag uint64
	// responses shows whether the stream is stuck, or only one request is slow.
	responses uint64
}

type streamedRequest struct {
	message           v3.StreamedRequest
	size              int
	tooLate, deadline time.Duration
	// sent is guarded by sharedStream.mu.
	sent bool
	// done receives nil if the stream has ended.
	done chan *v3.StreamedResponse
}

// invokeShared makes a get or a write, with each attempt on the shared stream if it can be. The function result picks
// the counterpart of the single call's response.
func invokeShared[M any, P message[M]](ctx context.Context, c *cluster, call *call, request proto.Message, result func(*v3.StreamedResponse) P) (response P, err error) {
	call.size = proto.Size(request)
	err = c.retry(ctx, call, c.gateways, func(a attempt) *failure {
		return c.onLink(a, func(l *link, silent context.Context) *failure {
			if call.isCounted && call.size <= streamedBytesMax {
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
	r, responses := s.enqueue(a, request), s.responses
	w.mu.Unlock()
	notify(s.wake)

	timer := time.NewTimer(tooLate(a.timeout))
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
	delete(s.waiting, r.message.Tag)
	if ctx.Err() == context.Canceled {
		return nil, &failure{code: codes.Canceled, sent: r.sent}
	}
	// A proxy may hold back a stream although it passes calls. A short attempt is no evidence of that.
	if a.timeout >= time.Second && s.responses == responses && (r.sent || !s.isAccepted) {
		s.cancel()
	}
	if !s.isAccepted && ctx.Err() == nil && silent.Err() == nil {
		return nil, nil
	}
	return nil, &failure{code: codes.DeadlineExceeded, message: errSilent.Error(), sent: r.sent}
}

// choose returns the stream for an attempt, or nil. It opens one if that is due. The caller holds w.mu.
func (w *sharedStream) choose(c *cluster, l *link, a attempt) *requestStream {
	// The attempt may be the one with the outdated credentials.
	if s := w.current; s != nil && s.identity != a.identity && s.identity != c.credentials.current() {
		w.current = nil
	}
	if w.current == nil && w.callers.Load() >= streamThreshold && a.began >= w.notBefore {
		ctx, cancel := context.WithCancel(outgoing(c.ctx, a.identity, "evenkeel-optional-stream", "true"))
		s := &requestStream{identity: a.identity, cancel: cancel, wake: make(chan struct{}, 1), waiting: map[uint64]*streamedRequest{}}
		w.current = s
		c.spawn(func() { w.run(ctx, c, l, s) })
	}
	if w.current == nil || !w.current.isAccepted && w.callers.Load() < burstThreshold {
		return nil
	}
	return w.current
}

func (s *requestStream) enqueue(a attempt, request proto.Message) *streamedRequest {
	r := &streamedRequest{size: a.call.size + envelopeBytes, done: make(chan *v3.StreamedResponse, 1)}
	r.tooLate, r.deadline = a.began+tooLate(a.timeout), a.began+a.timeout
	switch request := request.(type) {
	case *v1.GetRequest:
		r.message.Get = request
	case *v3.WriteRequest:
		// A string that is not UTF-8 would end the stream. The only one is the fence's pool, which New and Join have checked.
		r.message.Operations, r.message.RequestId, r.message.Fence = request.Operations, request.RequestId, request.Fence
	}
	s.lastTag++
	r.message.Tag, s.waiting[s.lastTag] = s.lastTag, r
	return r
}

// take returns the requests of the next message, which count as sent from now on.
func (s *requestStream) take(now time.Duration) (requests []*v3.StreamedRequest) {
	for size := 0; s.takenTag < s.lastTag && size < messageBytesMax; {
		s.takenTag++
		if r := s.waiting[s.takenTag]; r != nil && now < r.tooLate {
			// The gateway should give up first, since only it can tell that nothing was written.
			timeout := (r.deadline - now) / 10 * 9
			r.message.TimeoutMs = uint32(min(max(timeout, time.Millisecond), time.Hour).Milliseconds())
			r.sent, size = true, size+r.size
			requests = append(requests, &r.message)
		}
	}
	return requests
}

// run opens a stream, and hands out its responses until it ends.
func (w *sharedStream) run(ctx context.Context, c *cluster, l *link, s *requestStream) {
	defer w.end(s)
	watchdog := time.AfterFunc(silenceMax, s.cancel)
	defer watchdog.Stop()
	stream, err := v3.NewRequestsClient(l.conn).Stream(ctx)
	if err != nil {
		return
	}
	// A refusal has no headers. Nothing is sent before them, so a refusal leaves no write in doubt.
	if header, _ := stream.Header(); header == nil || !watchdog.Stop() {
		return
	}
	w.mu.Lock()
	s.isAccepted = true
	w.mu.Unlock()
	c.spawn(func() { w.send(ctx, s, stream) })
	for {
		message, err := stream.Recv()
		if err != nil {
			return
		}
		w.mu.Lock()
		s.responses++
		for _, response := range message.Responses {
			if r := s.waiting[response.Tag]; r != nil {
				delete(s.waiting, response.Tag)
				r.done <- response
			}
		}
		w.mu.Unlock()
	}
}

// send empties the queue, and closes the stream once it is idle.
func (w *sharedStream) send(ctx context.Context, s *requestStream, stream v3.Requests_StreamClient) {
	idle := time.NewTicker(streamIdleMax)
	defer idle.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-idle.C:
			w.mu.Lock()
			if len(s.waiting) == 0 {
				if s.cancel(); w.current == s {
					w.current = nil
				}
			}
			w.mu.Unlock()
		case <-s.wake:
			idle.Reset(streamIdleMax)
			// Callers that got their responses together can then share a message.
			runtime.Gosched()
			w.mu.Lock()
			requests := s.take(uptime())
			if s.takenTag < s.lastTag {
				notify(s.wake)
			}
			w.mu.Unlock()
			// After an error, run still gets the responses that have arrived, and then the end of the stream.
			if len(requests) > 0 && stream.Send(&v3.StreamedRequests{Requests: requests}) != nil {
				return
			}
		}
	}
}

// end leaves each request that was sent in doubt, whatever has ended the stream.
func (w *sharedStream) end(s *requestStream) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if s.cancel(); w.current == s {
		w.current, w.notBefore = nil, uptime()+streamPause
	}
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
