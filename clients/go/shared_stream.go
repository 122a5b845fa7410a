package evenkeel

import (
	"cmp"
	"context"
	"runtime"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	v1 "evenkeel/v1"
	v3 "evenkeel/v3"
)

const (
	// A larger write takes a stream on a connection of its own, since other requests would wait for it.
	smallBytesMax = 64 << 10
	// A batch beyond these is a single call. It may exceed the gateway's limits for a message, which would end a stream.
	streamedBytesMax, streamedOperationsMax = 4 << 20, 100_000
)

// invokeShared makes a get or a write, on a shared stream if it can be. That costs client and gateway far less than a
// call for each. The function result picks the counterpart of the single call's response.
func invokeShared[M any, P message[M]](ctx context.Context, c *cluster, call *call, request proto.Message, result func(*v3.StreamedResponse) P) (response P, err error) {
	call.size = proto.Size(request)
	get, _ := request.(*v1.GetRequest)
	write, _ := request.(*v3.WriteRequest)
	isStreamed := call.isOrdinary && call.size <= streamedBytesMax && len(write.GetOperations()) <= streamedOperationsMax
	err = c.retry(ctx, call, c.gateways, func(a *attempt) *failure {
		if isStreamed {
			r := &streamedRequest{get: get, write: write, size: call.size + envelopeBytes, began: a.began, deadline: a.deadline}
			streamed, f := c.exchange(ctx, a, r)
			if response = result(streamed); response != nil || f != nil {
				return f
			}
			if streamed != nil && !streamed.GetTooLarge() {
				return failureOfStreamed(streamed.GetError())
			}
			isStreamed = !streamed.GetTooLarge()
			a.began = uptime()
			a.timeout = min(a.timeout, a.deadline-a.began)
		}
		response = new(M)
		return c.invokeOnce(ctx, a, request, response)
	})
	return response, err
}

// lane returns the lane with this key, which it makes if necessary.
func (c *cluster) lane(key laneKey) *lane {
	if w, ok := c.lanes.Load(key); ok {
		return w.(*lane)
	}
	w, _ := c.lanes.LoadOrStore(key, &lane{laneKey: key, effects: c, gateways: c.gateways, silenceMax: c.attemptTimeout, passed: noIndex})
	return w.(*lane)
}

// exchange makes one attempt on a stream, and notes in a where it went. If both results are nil, it needs a single call.
func (c *cluster) exchange(ctx context.Context, a *attempt, r *streamedRequest) (*v3.StreamedResponse, *failure) {
	key := laneKey{offset: a.offset}
	if a.call.size > smallBytesMax {
		key.purpose = forLargeWrites
	}
	w := c.lane(key)
	r.done = make(chan struct{}, 1)

	w.mu.Lock()
	if c.ctx.Err() != nil {
		w.mu.Unlock()
		return nil, &failure{code: codes.Canceled}
	}
	if a.identity != w.identity {
		// The attempt may be the one with the outdated credentials.
		w.identity = c.credentials.current()
	}
	c.startTicks(w)
	w.enqueue(r, a.began)
	if w.isIsolated() && r.isStale() {
		w.abandon(r, a.began)
		w.mu.Unlock()
		return nil, nil
	}
	w.mu.Unlock()

	var timedOut <-chan time.Time
	if _, ok := ctx.Deadline(); !ok {
		timer := time.NewTimer(r.deadline - a.began)
		defer timer.Stop()
		timedOut = timer.C
	}
	isDone := false
	select {
	case <-r.done:
		isDone = true
	case <-ctx.Done():
	case <-timedOut:
	}
	if !isDone || r.response == nil {
		w.mu.Lock()
		defer w.mu.Unlock()
	}

	a.wasLost = r.wasLost
	if r.response != nil {
		a.wentTo(c.gateways, r.stream.index)
		a.leave = func() { w.replace(r.stream) }
		return r.response, nil
	}
	w.abandon(r, uptime())
	if r.failure != nil && r.failure.reason == "NO_LEADER" {
		return nil, nil
	}
	if r.stream != nil {
		a.wentTo(c.gateways, r.stream.index)
	} else if w.last != nil {
		a.wentTo(c.gateways, w.lastIndex)
	}
	f := w.whyUnanswered(r)
	if r.failure != nil {
		f = *r.failure
	}
	f.isOfLane = true
	return nil, &f
}

// replace opens the successor of a stream at once. Behind a proxy, that may lead to another gateway.
func (w *lane) replace(s *requestStream) {
	w.mu.Lock()
	defer w.mu.Unlock()
	s.replaceAt = 0
	w.openIfDue(uptime())
}

// beginSingle lets the first lane watch for silence on behalf of a single call. Its result must be called afterwards.
func (c *cluster) beginSingle() (end func(took time.Duration, hasSucceeded bool)) {
	w := c.lane(laneKey{})
	w.mu.Lock()
	defer w.mu.Unlock()
	w.singles++
	c.startTicks(w)
	return func(took time.Duration, hasSucceeded bool) {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.singles--
		if hasSucceeded {
			w.unheard = 0
			// On a slow link, the gateway's messages wait behind the next page for about as long.
			w.roundTrip = took
		}
	}
}

// startTicks gives a lane its ticks for as long as it needs them. The caller holds w.mu.
func (c *cluster) startTicks(w *lane) {
	if w.isTicking {
		return
	}
	w.isTicking = true
	c.spawn(func() {
		ticker := time.NewTicker(laneTick)
		defer ticker.Stop()
		for isTicking := true; isTicking; {
			select {
			case <-c.ctx.Done():
			case <-ticker.C:
			}
			w.mu.Lock()
			if c.ctx.Err() != nil {
				w.closeAll(func(*requestStream) bool { return true })
				w.queue.fail(&failure{code: codes.Canceled}, func(*streamedRequest) bool { return true })
			}
			isTicking = c.ctx.Err() == nil && w.tick(uptime())
			w.isTicking = isTicking
			w.mu.Unlock()
		}
	})
}

func (c *cluster) open(w *lane, index int32, onNewConnection bool) *requestStream {
	c.startTicks(w)
	s := newRequestStream(index, c.credentials.current(), uptime())
	ctx, cancel := context.WithCancel(outgoing(c.ctx, s.identity, "evenkeel-progress", "true"))
	s.cancel = cancel
	acquire := c.links.acquire
	if onNewConnection {
		acquire = c.links.acquireNew
	}
	l, err := acquire(route{c.gateways.addresses[index], w.purpose}, s.identity.tls)
	s.link = l
	c.spawn(func() {
		if err == nil {
			defer c.links.release(l)
			err = c.receive(ctx, w, s)
		}
		if ctx.Err() != nil {
			return
		}
		f := failureOf(err, false)
		f.explainTLS(s.identity)
		if l != nil {
			c.noteFailure(l, f)
		}
		w.mu.Lock()
		defer w.mu.Unlock()
		w.ended(s, f, uptime())
	})
	return s
}

func (c *cluster) adopt(s *requestStream) { c.links.adopt(s.link) }

func (c *cluster) declareSilent(s *requestStream) {
	if s.link != nil {
		c.links.declareSilent(s.link)
	}
}

// receive opens a stream, and hands out its responses until it ends.
func (c *cluster) receive(ctx context.Context, w *lane, s *requestStream) error {
	stream, err := v3.NewRequestsClient(s.link.conn).Stream(ctx)
	if err != nil {
		return err
	}
	c.spawn(func() { w.send(ctx, s, stream) })
	for {
		message, err := stream.Recv()
		if err != nil {
			return cmp.Or(ctx.Err(), err)
		}
		s.link.responses.Add(1)
		w.mu.Lock()
		w.received(s, message, uptime())
		w.mu.Unlock()
	}
}

// send passes on what the lane has for a stream, as fast as the stream's flow control allows.
func (w *lane) send(ctx context.Context, s *requestStream, stream v3.Requests_StreamClient) {
	for {
		w.mu.Lock()
		requests := w.take(s, uptime())
		w.mu.Unlock()
		if len(requests) > 0 {
			// After an error, receive still gets the responses that have arrived, and then the end of the stream.
			if stream.Send(&v3.StreamedRequests{Requests: requests}) != nil {
				return
			}
			continue
		}
		select {
		case <-ctx.Done():
			return
		case <-s.wake:
		}
		// Callers that got their responses together can then share a message.
		runtime.Gosched()
	}
}
