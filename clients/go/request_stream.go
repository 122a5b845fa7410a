package evenkeel

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	v1 "evenkeel/v1"
	v3 "evenkeel/v3"
)

const (
	// A message takes no further request once it has this size.
	messageBytesMax = 512 << 10
	// About what a request's tag, timeout and framing add to a message.
	envelopeBytes = 16
	// No request has this tag, so an empty request with it withdraws nothing.
	checkTag = 0
	// A full stream would leave a request without a timeout unread.
	emptyTimeoutMs = 1000

	// A stream counts time in ticks, so a stall of this process does not pass for silence of the gateway.
	streamTick         = 50 * time.Millisecond
	ticksBeforeRetired = 10
	ticksToOpenMax     = 20
	idleTicksMax       = 20
)

// A requestStream is the state of one call of Requests.Stream. Its methods do no I/O and read no clock.
type requestStream struct {
	identity *identity
	cancel   context.CancelFunc
	wake     chan struct{}
	// began is an uptime.
	began time.Duration

	// The remaining fields are guarded by sharedStream.mu.

	// isOpen means that it has had a response, so requests and responses both get through.
	isOpen bool
	// isSilent means that it takes no new requests. It still finishes those that it has.
	isSilent  bool
	isClosed  bool
	hadResult bool
	// replaceAt is an uptime, and is set once it is open.
	replaceAt time.Duration
	// waiting has the requests whose callers still wait, by tag. Those above takenTag are the queue of the sender, so a
	// request that is abandoned there leaves nothing behind.
	waiting           map[uint64]*streamedRequest
	takenTag, lastTag uint64
	// empties has the tags of the empty requests that the next message begins with.
	empties []uint64
	// owesResult means that a request has been sent since the last result. A stream that is not open owes any response.
	owesResult  bool
	silentTicks int
	idleTicks   int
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

func newRequestStream(id *identity, cancel context.CancelFunc) *requestStream {
	return &requestStream{
		identity:   id,
		cancel:     cancel,
		wake:       make(chan struct{}, 1),
		waiting:    map[uint64]*streamedRequest{},
		empties:    []uint64{checkTag},
		owesResult: true,
	}
}

func (s *requestStream) enqueue(a attempt, request proto.Message) *streamedRequest {
	r := &streamedRequest{
		size: a.call.size + envelopeBytes,
		// If it were sent later, it would probably time out with an unknown outcome.
		tooLate:  a.began + a.timeout/2,
		deadline: a.began + a.timeout,
		done:     make(chan *v3.StreamedResponse, 1),
	}
	switch request := request.(type) {
	case *v1.GetRequest:
		r.message.Get = request
	case *v3.WriteRequest:
		r.message.Operations = request.Operations
		r.message.RequestId = request.RequestId
		// A string that is not UTF-8 would end the stream. The only one is the fence's pool, which New and Join have checked.
		r.message.Fence = request.Fence
	}
	s.lastTag++
	r.message.Tag = s.lastTag
	s.waiting[s.lastTag] = r
	s.idleTicks = 0
	return r
}

// abandon forgets a request, and withdraws it if the gateway still has it.
func (s *requestStream) abandon(tag uint64) {
	if r := s.remove(tag); r != nil && r.sent {
		s.empties = append(s.empties, tag)
	}
}

func (s *requestStream) remove(tag uint64) *streamedRequest {
	r := s.waiting[tag]
	delete(s.waiting, tag)
	return r
}

func (s *requestStream) hasUnsent() bool {
	return len(s.empties) > 0 || s.isOpen && s.takenTag < s.lastTag
}

// take returns the requests of the next message, which count as sent from now on. Withdrawals come first, so that none
// is overtaken by its caller's next write.
func (s *requestStream) take(now time.Duration) (requests []*v3.StreamedRequest) {
	size := 0
	for ; len(s.empties) > 0 && size < messageBytesMax; size += envelopeBytes {
		requests = append(requests, &v3.StreamedRequest{Tag: s.empties[0], TimeoutMs: emptyTimeoutMs})
		s.empties = s.empties[1:]
	}
	for s.hasUnsent() && size < messageBytesMax {
		s.takenTag++
		r := s.waiting[s.takenTag]
		if r == nil || now >= r.tooLate {
			continue
		}
		// The gateway should give up first, since only it can tell that nothing was written.
		timeout := (r.deadline - now) / 10 * 9
		r.message.TimeoutMs = uint32(min(max(timeout, time.Millisecond), time.Hour).Milliseconds())
		r.sent = true
		s.owesResult = true
		size += r.size
		requests = append(requests, &r.message)
	}
	return requests
}

// receive hands a message's responses to their callers. It reports whether one was a result, which is any but an error
// that asks for a retry. A gateway that is cut off from the cluster still sends those.
func (s *requestStream) receive(responses []*v3.StreamedResponse) (hasResult bool) {
	if !s.isOpen {
		s.isOpen = true
		s.endSilence()
	}
	for _, response := range responses {
		r := s.remove(response.Tag)
		if r == nil {
			continue
		}
		if failure := response.GetError(); failure == nil || failure.RetryAfterMs == nil {
			hasResult = true
		}
		r.done <- response
	}
	return hasResult
}

// endSilence is called when any stream of its connection has had a result. The receiver may be nil.
func (s *requestStream) endSilence() {
	if s != nil && s.isOpen {
		s.owesResult = false
		s.silentTicks = 0
	}
}

// tick reports whether the stream is to end, because it is idle or has not opened in time.
func (s *requestStream) tick() (ends bool) {
	if s.owesResult {
		s.silentTicks++
	}
	if !s.isOpen {
		return s.silentTicks >= ticksToOpenMax
	}
	if s.silentTicks >= ticksBeforeRetired {
		s.isSilent = true
	}
	if len(s.waiting) == 0 {
		s.idleTicks++
	}
	s.isClosed = s.idleTicks >= idleTicksMax
	return s.isClosed
}
