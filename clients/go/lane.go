package evenkeel

import (
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	v3 "evenkeel/v3"
)

const (
	laneTick = 50 * time.Millisecond
	// A stream is silent once it has owed a message for this long, plus two round trips. A gateway sends one every 100 ms.
	silenceMin = 300 * time.Millisecond
	// A silent stream is given up this long after another has had a message. After a stall, both have one at about the same time.
	overtakenMax = 200 * time.Millisecond
	// Once single calls have had no response for this long, plus a round trip, the stream checks the gateway for them.
	checkAfter = 100 * time.Millisecond
	// A stream without requests is closed once it has been silent for this long.
	uselessSilenceMax = 5 * time.Second
	// While streams do not open, the time between two of them doubles up to this.
	openingIntervalMax = 4 * time.Second
	// The pause between streams that fail stops growing at that of a call with so many failures.
	laneFailuresMax = 4
	noIndex         = -1
)

// A laneKey selects a lane.
type laneKey struct {
	// offset is how many gateways have turned the call away. The lane's home is so many after the client's current one.
	offset int32
	// purpose is forCalls or forLargeWrites.
	purpose purpose
}

// laneEffects is the I/O that a lane asks for. It is called with the lane's mutex held, and must not block.
type laneEffects interface {
	// open begins a stream, which reports to received and ended. It may have to be on a new connection.
	open(w *lane, index int32, onNewConnection bool) *requestStream
	// adopt gives later calls to the gateway of a stream that has opened its connection.
	adopt(s *requestStream)
	// declareSilent ends the single calls that wait for the gateway of a stream that was given up.
	declareSilent(s *requestStream)
}

// A lane is a queue of requests, and decides which stream takes them. A request is sent again only if its stream has
// ended, or is silent while another one has messages. Its times are uptimes.
type lane struct {
	laneKey
	effects  laneEffects
	gateways *ring
	// silenceMax is the client's attempt timeout.
	silenceMax time.Duration

	// mu guards the rest, and all streams and requests of the lane.
	mu    sync.Mutex
	queue requestQueue
	// streams has all that have not ended. Only current takes new requests, and it may be nil.
	streams []*requestStream
	current *requestStream
	// identity is the newest that the lane has seen.
	identity  *identity
	roundTrip time.Duration
	// losses counts the streams in a row that were given up with requests. Each doubles the bound on silence, so that a
	// wrong verdict cannot repeat for ever.
	losses    int
	isTicking bool

	// passed is the index after which the next stream goes, or noIndex for the lane's home.
	passed int32
	// pause is the time until another stream may begin. It shrinks by ticks.
	pause time.Duration
	// failures counts the streams that have failed since one has lasted.
	failures int
	// last is why a stream did not open, unless one has opened since.
	last      *failure
	lastIndex int32
	// hasMetIsolation means that an isolated gateway has refused a stream since the last one began.
	hasMetIsolation bool

	// singles counts the single calls that wait, and unheard is for how long neither they nor a stream have had a response.
	singles int
	unheard time.Duration
}

func (w *lane) home() int32 {
	return (w.gateways.preferred.Load() + w.offset) % int32(len(w.gateways.addresses))
}

func (w *lane) silenceBound() time.Duration {
	return min((silenceMin+2*w.roundTrip)<<min(w.losses, 4), w.silenceMax)
}

func (w *lane) isSilent(s *requestStream) bool { return s.silence >= w.silenceBound() }

// isIsolated reports whether the last stream was refused by a gateway that serves only stale reads, as single calls.
func (w *lane) isIsolated() bool {
	return w.last != nil && w.last.reason == "NO_LEADER" && w.current == nil
}

// take returns the requests of a stream's next message.
func (w *lane) take(s *requestStream, now time.Duration) []*v3.StreamedRequest {
	switch {
	case s == w.current && !w.isSilent(s):
		return s.take(&w.queue, now)
	case w.current == nil && s.identity == w.identity && slices.Index(w.streams, s) == 0:
		return append(s.take(nil, now), s.takeEarlyGets(&w.queue, now)...)
	}
	return s.take(nil, now)
}

func (w *lane) enqueue(r *streamedRequest, now time.Duration) {
	w.queue.push(r)
	if w.current != nil && w.current.identity != w.identity {
		w.current = nil
	}
	if w.current != nil {
		notify(w.current.wake)
	}
	w.openIfDue(now)
}

// abandon forgets a request, and withdraws it if a gateway has it.
func (w *lane) abandon(r *streamedRequest, now time.Duration) {
	w.queue.remove(r)
	if s := r.stream; s != nil && s.waiting[r.tag] == r {
		s.ask(r.tag, now)
		delete(s.waiting, r.tag)
	}
}

// needsStream reports whether the current stream is outdated, or there is work that it cannot do.
func (w *lane) needsStream(now time.Duration) bool {
	s := w.current
	if s != nil && !w.isSilent(s) {
		return now >= s.replaceAt || s.home != w.home()
	}
	isStuck := func(s *requestStream) bool { return len(s.waiting) > 0 && w.isSilent(s) }
	return w.queue.requests.Len() > 0 || w.needsCheck() || slices.ContainsFunc(w.streams, isStuck)
}

func (w *lane) needsCheck() bool { return w.singles > 0 && w.unheard >= checkAfter+w.roundTrip }

// openIfDue begins another stream if one is needed, and those that are opening have had their time.
func (w *lane) openIfDue(now time.Duration) {
	if w.pause > 0 || !w.needsStream(now) {
		return
	}
	opening := 0
	hasSilent := false
	for _, s := range w.streams {
		if !s.isOpen {
			opening++
		}
		hasSilent = hasSilent || w.isSilent(s)
	}
	// An isolated gateway shows no progress although it lives. Its connection looks for a better one, at its own pace.
	hasSilent = hasSilent && !w.hasMetIsolation
	w.hasMetIsolation = false
	index := w.home()
	if w.passed != noIndex {
		index = w.gateways.next(w.passed)
	} else if w.current != nil && w.isSilent(w.current) {
		index = w.gateways.next(w.current.index)
	}
	// Behind a proxy, the usual connection reaches another machine without a handshake. Behind a TCP balancer, only a new one does.
	s := w.effects.open(w, index, hasSilent && opening%4 == 1)
	w.streams = append(w.streams, s)
	w.identity = s.identity
	w.passed = index
	interval := w.silenceBound()
	if hasSilent {
		// A proxy may send the new stream to the silent machine again.
		interval /= 4
	}
	w.pause = min(interval<<min(opening/2, 6), openingIntervalMax)
}

// received takes a message of a stream.
func (w *lane) received(s *requestStream, message *v3.StreamedResponses, now time.Duration) {
	if !slices.Contains(w.streams, s) {
		return
	}
	for _, other := range w.streams {
		if other != s && other.overtakenAt == 0 && w.isSilent(other) {
			other.overtakenAt = other.silence
		}
	}
	s.claimEarlyGets(&w.queue)
	wasOpen, waiting := s.isOpen, len(s.waiting)
	if roundTrip := s.receive(message, now); roundTrip > 0 {
		w.roundTrip = roundTrip
	}
	if len(s.waiting) < waiting {
		w.losses = 0
	}
	w.unheard = 0
	if !wasOpen && s.identity == w.identity {
		w.effects.adopt(s)
		if w.offset == 0 {
			w.gateways.preferred.Store(s.index)
		}
		s.home = w.home()
		s.replaceAt = now + reviewInterval()
		w.current = s
		w.last = nil
	}
	if s == w.current && w.passed != noIndex && !w.needsStream(now) {
		// Those that are still opening are needless, unless they are about to show that their gateway is silent.
		w.closeAll(func(s *requestStream) bool { return !s.isOpen && s.overtakenAt == 0 })
		w.passed = noIndex
		w.pause = 0
	}
	if s == w.current && w.queue.requests.Len() > 0 {
		notify(s.wake)
	}
}

// ended takes the end of a stream that the lane has not closed.
func (w *lane) ended(s *requestStream, f *failure, now time.Duration) {
	if !slices.Contains(w.streams, s) {
		return
	}
	// A proxy ends streams that are idle, which says nothing against their gateway.
	wasWanted := !w.isIdle() && (s == w.current || !s.isOpen)
	// A gateway that ends a stream has first answered all that it has started, unless the client has read nothing.
	w.queue.takeBack(s, !f.fromEvenkeel || f.reason == "ANSWERS_UNTAKEN")
	w.closeAll(func(other *requestStream) bool { return other == s })
	// The refusal of earlier credentials says nothing about those of the calls that wait now.
	isRefusal := !s.isOpen && s.identity == w.identity
	w.hasMetIsolation = w.hasMetIsolation || isRefusal && f.reason == "NO_LEADER"
	hasEndedCalls := false
	if isRefusal && w.current == nil {
		// A dead gateway says less than one that has refused.
		if w.last == nil || f.fromEvenkeel || !w.last.fromEvenkeel {
			w.last = f
			w.lastIndex = s.index
		}
		isForAll := !f.isTransient() || f.isAboutTLS
		hasEndedCalls = isForAll && w.queue.requests.Len() > 0
		w.queue.fail(f, func(r *streamedRequest) bool { return isForAll || w.isIsolated() && r.isStale() })
	}
	if wasWanted {
		if w.passed == noIndex {
			w.passed = s.index
		}
		w.failures++
		w.pause = 0
		// A pause spaces the attempts of calls that still wait. A new call should learn of a refusal at once.
		if w.failures > len(w.gateways.addresses) && !hasEndedCalls {
			w.pause = max(backoff(min(w.failures, laneFailuresMax)), f.retryAfter)
		}
	}
	w.openIfDue(now)
}

// closeAll closes the streams for which isDone is true. Their requests go to the front of the queue.
func (w *lane) closeAll(isDone func(*requestStream) bool) {
	w.streams = slices.DeleteFunc(w.streams, func(s *requestStream) bool {
		if !isDone(s) {
			return false
		}
		s.cancel()
		w.queue.takeBack(s, true)
		if s == w.current {
			w.current = nil
		}
		return true
	})
	if w.current != nil && w.queue.requests.Len() > 0 {
		notify(w.current.wake)
	}
}

// tick lets one laneTick pass. It reports whether the lane needs further ones.
func (w *lane) tick(now time.Duration) bool {
	w.pause = max(w.pause-laneTick, 0)
	w.unheard += laneTick
	if w.singles == 0 {
		w.unheard = 0
	}
	for _, s := range w.streams {
		if s.owes() {
			s.silence += laneTick
		}
	}
	w.closeAll(func(s *requestStream) bool {
		if s.overtakenAt != 0 && s.silence >= s.overtakenAt+overtakenMax {
			w.effects.declareSilent(s)
			w.losses += min(len(s.waiting), 1)
			return true
		}
		return len(s.waiting) == 0 && w.isSpent(s)
	})
	if s := w.current; s != nil && !w.isSilent(s) {
		w.failures = 0
		// A message on this stream shows that the others are silent by themselves.
		awaitsProof := func(s *requestStream) bool { return w.isSilent(s) && s.overtakenAt == 0 }
		if !s.owes() && (w.needsCheck() || slices.ContainsFunc(w.streams, awaitsProof)) {
			s.ask(checkTag, now)
		}
	}
	w.openIfDue(now)
	if !w.isIdle() {
		return true
	}
	w.passed = noIndex
	return false
}

// isIdle reports whether the lane waits for nothing. Its current stream stays open, so the next request leaves at once.
func (w *lane) isIdle() bool {
	isBusy := func(s *requestStream) bool { return s != w.current || s.owes() }
	return w.queue.requests.Len() == 0 && w.singles == 0 && w.pause == 0 && !slices.ContainsFunc(w.streams, isBusy)
}

// isSpent reports whether a stream without requests is of no further use.
func (w *lane) isSpent(s *requestStream) bool {
	if s.owes() {
		// The oldest has the connection on which single calls wait, so it stays until it is overtaken.
		return s.silence >= w.silenceBound()+uselessSilenceMax && (s != w.streams[0] || w.singles == 0)
	}
	return s != w.current
}

// whyUnanswered returns the failure of a request whose caller has given up.
func (w *lane) whyUnanswered(r *streamedRequest) failure {
	switch {
	case r.stream != nil:
		return failure{code: codes.DeadlineExceeded, message: "no response has come", sent: true}
	case w.current == nil && w.last != nil:
		return *w.last
	case w.current == nil || w.isSilent(w.current):
		return failure{code: codes.DeadlineExceeded, message: errSilent.Error()}
	}
	return failure{code: codes.DeadlineExceeded, message: "it was not sent, because earlier calls of this client took all the time"}
}
