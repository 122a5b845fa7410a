package evenkeel

import (
	"container/list"
	"context"
	"maps"
	"slices"
	"time"

	v1 "evenkeel/v1"
	v3 "evenkeel/v3"
)

const (
	// A message takes no further request once it has this size. What is left in the queue is certainly unsent.
	messageBytesMax = 64 << 10
	// About what a request's tag, timeout and framing add to a message.
	envelopeBytes = 16
	// No request has this tag, so an empty request with it withdraws nothing.
	checkTag = 0
	// The timeout of an empty request.
	emptyTimeoutMs = 1000
	// The window of a gateway that names none.
	windowDefault = 2048
	// So many gets may leave before their stream is open, and has named its window.
	earlyGetsMax = 16
	// In a backlog, a request is sent only if it has this long left, plus three times what the last one took.
	timeLeftMin = 250 * time.Millisecond
)

// A requestStream is the state of one call of Requests.Stream. Its methods do no I/O and read no clock. Its times are
// uptimes, and its lane's mutex guards it.
type requestStream struct {
	// index is that of its gateway among the client's.
	index    int32
	link     *link
	identity *identity
	cancel   context.CancelFunc
	wake     chan struct{}

	// isOpen means that it has had a message, so requests and responses both get through.
	isOpen bool
	// home is where the lane belonged when it opened.
	home      int32
	replaceAt time.Duration

	// waiting has the requests that were sent and whose callers still wait, by tag.
	waiting map[uint64]*streamedRequest
	lastTag uint64
	// early has the gets that it has sent before it was open, in the order of their tags, which begin at 1.
	early []*streamedRequest
	// empties has the tags of the empty requests that the next message begins with.
	empties []uint64
	window  int
	// latency is how long the last request took, by the stream's clock.
	latency time.Duration
	// heardAt is when it had its last message, and heardFor what its clock showed then.
	heardAt, heardFor time.Duration

	// askedAt is when it first sent something since its last message, or 0.
	askedAt time.Duration
	// wasIdle means that no request was waiting at askedAt, so the next message shows the round trip.
	wasIdle bool
	// silence is for how long it has owed a message. It grows by ticks, so a stall of this process does not count.
	silence time.Duration
	// overtakenAt is its silence when another stream had a message although this one was silent, or 0.
	overtakenAt time.Duration
}

// A streamedRequest is one attempt of a get or a write. It is in its lane's queue, or waits on one stream.
type streamedRequest struct {
	get             *v1.GetRequest
	write           *v3.WriteRequest
	size            int
	began, deadline time.Duration
	// done receives a value once response or failure is set.
	done chan struct{}

	// The lane's mutex guards the rest.

	queued *list.Element
	stream *requestStream
	tag    uint64
	sentAt time.Duration
	// wasLost means that it was sent on a stream that has ended without its response, and may have been applied.
	wasLost  bool
	response *v3.StreamedResponse
	failure  *failure
}

func (r *streamedRequest) isStale() bool {
	return r.get.GetConsistency() == v1.Consistency_CONSISTENCY_STALE
}

// isTooLate reports whether it would probably time out with an unknown outcome, and delay others that need not.
func (r *streamedRequest) isTooLate(now, latency time.Duration) bool {
	return r.deadline-now < min((r.deadline-r.began)/4*3, timeLeftMin+3*latency)
}

// A requestQueue has the requests that no stream has, oldest first.
type requestQueue struct {
	requests list.List
	bytes    int
}

func (q *requestQueue) push(r *streamedRequest) {
	r.queued = q.requests.PushBack(r)
	q.bytes += r.size
}

func (q *requestQueue) remove(r *streamedRequest) {
	if r.queued != nil {
		q.requests.Remove(r.queued)
		q.bytes -= r.size
		r.queued = nil
	}
}

// takeBack puts the requests of a stream that has ended before all others, in the order in which they were sent.
func (q *requestQueue) takeBack(s *requestStream, mayBeApplied bool) {
	for _, tag := range slices.Backward(slices.Sorted(maps.Keys(s.waiting))) {
		r := s.waiting[tag]
		r.stream = nil
		r.wasLost = r.wasLost || mayBeApplied
		r.queued = q.requests.PushFront(r)
		q.bytes += r.size
	}
	clear(s.waiting)
}

// fail ends the attempts of the requests for which concerns is true.
func (q *requestQueue) fail(f *failure, concerns func(*streamedRequest) bool) {
	for e := q.requests.Front(); e != nil; {
		r := e.Value.(*streamedRequest)
		e = e.Next()
		if concerns(r) {
			q.remove(r)
			r.failure = f
			r.done <- struct{}{}
		}
	}
}

func newRequestStream(index int32, id *identity, now time.Duration) *requestStream {
	return &requestStream{
		index:    index,
		identity: id,
		wake:     make(chan struct{}, 1),
		waiting:  map[uint64]*streamedRequest{},
		empties:  []uint64{checkTag},
		askedAt:  now,
		wasIdle:  true,
	}
}

// owes reports whether a gateway that lives would send a message soon.
func (s *requestStream) owes() bool { return s.askedAt != 0 || len(s.waiting) > 0 }

// clock stands still while the stream is silent. An outage, or a stall of this process, says nothing about how long the
// next request will take.
func (s *requestStream) clock(now time.Duration) time.Duration {
	return s.heardFor + min(now-s.heardAt, silenceMin)
}

// ask sends an empty request, which withdraws the one that has its tag.
func (s *requestStream) ask(tag uint64, now time.Duration) {
	s.noteAsked(now)
	s.empties = append(s.empties, tag)
	notify(s.wake)
}

func (s *requestStream) noteAsked(now time.Duration) {
	if s.askedAt == 0 {
		s.wasIdle = !s.owes()
		s.askedAt = now
	}
}

// take returns the requests of the next message, which count as sent from now on. The queue is nil for a stream that
// takes no new requests. Withdrawals come first, so that none is overtaken by its caller's next write.
func (s *requestStream) take(q *requestQueue, now time.Duration) (requests []*v3.StreamedRequest) {
	size := 0
	for ; len(s.empties) > 0 && size < messageBytesMax; size += envelopeBytes {
		requests = append(requests, &v3.StreamedRequest{Tag: s.empties[0], TimeoutMs: emptyTimeoutMs})
		s.empties = s.empties[1:]
	}
	for q != nil && q.requests.Len() > 0 && len(s.waiting) < s.window && size < messageBytesMax {
		r := q.requests.Front().Value.(*streamedRequest)
		isBacklog := q.requests.Len() > s.window-len(s.waiting) || q.bytes-r.size > messageBytesMax
		q.remove(r)
		if now >= r.deadline || isBacklog && r.isTooLate(now, s.latency) {
			// Its caller waits for its deadline.
			continue
		}
		requests = append(requests, s.send(r, q.requests.Len() == 0 && len(s.waiting) == 0, now))
		size += r.size
	}
	return requests
}

func (s *requestStream) send(r *streamedRequest, isAlone bool, now time.Duration) *v3.StreamedRequest {
	s.noteAsked(now)
	s.lastTag++
	s.waiting[s.lastTag] = r
	r.stream = s
	r.tag = s.lastTag
	r.sentAt = s.clock(now)
	return r.encode(r.tag, isAlone, now)
}

// takeEarlyGets returns the gets at the front of the queue, to save them the round trip in which the stream opens.
// They stay in the queue, so nothing changes for them if it is refused, or if another stream opens first.
func (s *requestStream) takeEarlyGets(q *requestQueue, now time.Duration) (requests []*v3.StreamedRequest) {
	if s.isOpen || s.lastTag > 0 {
		return nil
	}
	for e := q.requests.Front(); e != nil && len(requests) < earlyGetsMax; e = e.Next() {
		r := e.Value.(*streamedRequest)
		if r.get == nil {
			break
		}
		s.lastTag++
		s.early = append(s.early, r)
		requests = append(requests, r.encode(s.lastTag, q.requests.Len() == 1, now))
	}
	return requests
}

// claimEarlyGets makes the early gets that are still in the queue wait on this stream.
func (s *requestStream) claimEarlyGets(q *requestQueue) {
	for index, r := range s.early {
		if r.queued != nil {
			q.remove(r)
			r.stream, r.tag, r.sentAt = s, uint64(index+1), 0
			s.waiting[r.tag] = r
		}
	}
	s.early = nil
}

func (r *streamedRequest) encode(tag uint64, isAlone bool, now time.Duration) *v3.StreamedRequest {
	// The gateway should give up first, since only it can tell that nothing was written.
	timeout := (r.deadline - now) / 10 * 9
	return &v3.StreamedRequest{
		Tag:        tag,
		TimeoutMs:  uint32(min(max(timeout, time.Millisecond), time.Hour).Milliseconds()),
		Get:        r.get,
		Operations: r.write.GetOperations(),
		RequestId:  r.write.GetRequestId(),
		// A string that is not UTF-8 would end the stream. The only one is the fence's pool, which New and Join have checked.
		Fence: r.write.GetFence(),
		// On a slow link, a large response looks like silence. So it gets one try.
		AnySize: isAlone && !r.wasLost,
	}
}

// receive hands a message's responses to their callers. It returns the round trip if the message shows that, or else 0.
func (s *requestStream) receive(message *v3.StreamedResponses, now time.Duration) (roundTrip time.Duration) {
	if s.askedAt != 0 && s.wasIdle {
		roundTrip = now - s.askedAt
	}
	s.isOpen = true
	s.heardFor, s.heardAt = s.clock(now), now
	s.askedAt = 0
	s.silence = 0
	s.overtakenAt = 0
	s.window = windowDefault
	if message.Window > 0 {
		s.window = int(message.Window)
	}
	for _, response := range message.Responses {
		if r := s.waiting[response.Tag]; r != nil {
			delete(s.waiting, response.Tag)
			s.latency = s.heardFor - r.sentAt
			r.response = response
			r.done <- struct{}{}
		}
	}
	return roundTrip
}

// notify wakes the reader of a channel with room for one, without waiting for it.
func notify(wake chan<- struct{}) {
	select {
	case wake <- struct{}{}:
	default:
	}
}
