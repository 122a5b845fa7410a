package evenkeel

import (
	"context"
	"runtime"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	v1 "evenkeel/v1"
)

const (
	// With this many writes in flight, a client opens a stream. Occasional writers keep none open.
	streamThreshold = 8
	// A larger write is a call of its own, since others on the stream would wait for it.
	streamedBytesMax = 64 << 10
	// Further writes are calls too. The gateway stops reading a stream on which too many wait for a leader.
	streamWritesMax = 2048
	streamBytesMax  = 4 << 20
	// Both bounds are lifted for a while if a write was answered only after so many others had begun. All writes queue
	// then, and calls would cost an overloaded gateway several times as much.
	congestedWrites    = 256
	congestedFor       = time.Second
	congestedWritesMax = 65536
	messageBytesMax    = 512 << 10
	streamIdleMax      = time.Second
	// After a stream has failed, writes are calls for this long. A proxy may not pass streams at all.
	streamPause = 5 * time.Second
)

// sharedWrites sends the writes of many callers on one stream, which costs client and gateway far less than a call for
// each. A write on it is just one attempt, so whatever happens to the stream, each caller recovers on its own.
type sharedWrites struct {
	mu sync.Mutex
	// stream is nil until the gateway has accepted one. Meanwhile writes are calls, unless there are many.
	stream *writeStream
	// opening is nil unless a stream is running. It is closed once that is accepted, or has failed.
	opening   chan struct{}
	notBefore time.Time
}

type writeStream struct {
	identity *identity
	cancel   context.CancelFunc
	wake     chan struct{}

	// These are guarded by sharedWrites.mu.
	queue       []*streamedWrite
	inFlight    map[uint64]*streamedWrite
	bytes       int
	tags        uint64
	responses   uint64
	wasIdle     bool
	congestedAt time.Time
	window      streamWindow
	// timedOutTag is the newest write whose attempt has timed out. Others may have been cancelled.
	timedOutTag uint64
}

type streamedWrite struct {
	request *v1.StreamedWrite
	size    int
	began   time.Time
	timeout time.Duration
	sent    bool
	// done receives nil if the stream has ended.
	done chan *v1.StreamedResult
}

// write makes one attempt on the stream. If both results are nil, nothing was done, and the write needs a call.
func (w *sharedWrites) write(ctx, silent context.Context, c *cluster, l *link, a attempt, request *v1.StreamedWrite) (*v1.BatchResponse, *failure) {
	write := &streamedWrite{request: request, size: proto.Size(request), began: time.Now(), timeout: a.timeout, done: make(chan *v1.StreamedResult, 1)}

	timer := time.NewTimer(a.timeout)
	defer timer.Stop()
	w.mu.Lock()
	if w.opening == nil && c.streamable.Load() >= streamThreshold && time.Now().After(w.notBefore) {
		opening := make(chan struct{})
		w.opening = opening
		c.spawn(func() { w.run(c, l, a.identity, opening) })
	}
	// A burst of calls could keep the gateway from ever getting to the stream.
	if opening := w.opening; w.stream == nil && opening != nil && c.streamable.Load() >= 4*streamThreshold {
		w.mu.Unlock()
		select {
		case <-opening:
		case <-ctx.Done():
		case <-silent.Done():
		case <-time.After(a.timeout / 2):
		}
		w.mu.Lock()
	}
	s := w.stream
	// A call with time for another attempt can find out what became of this one.
	deadline, hasDeadline := ctx.Deadline()
	isLastAttempt := hasDeadline && deadline.Sub(write.began) <= a.timeout
	if s != nil && isLastAttempt && !s.window.admits(write.began, s.tags+1, a.timeout) {
		w.mu.Unlock()
		return nil, tooManyWrites()
	}
	if s == nil || s.identity != a.identity || !s.add(write) {
		w.mu.Unlock()
		return nil, nil
	}
	responses := s.responses
	w.mu.Unlock()

	f := &failure{code: codes.DeadlineExceeded, message: errSilent.Error()}
	select {
	case result := <-write.done:
		if result != nil {
			return result.GetWritten(), failureOfResult(result)
		}
		if !write.sent {
			return nil, nil
		}
		return nil, &failure{code: codes.Unavailable, message: "the stream of writes has ended", sent: true}
	case <-ctx.Done():
		if ctx.Err() == context.Canceled {
			f = &failure{code: codes.Canceled}
		}
	case <-silent.Done():
	case <-timer.C:
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	s.remove(request.Tag)
	if f.isSilence() {
		s.timedOutTag = max(s.timedOutTag, request.Tag)
	}
	if f.isSilence() && a.timeout >= time.Second && s.responses == responses {
		s.cancel()
	}
	f.sent = write.sent
	return nil, f
}

func failureOfResult(result *v1.StreamedResult) *failure {
	if result.GetWritten() != nil {
		return nil
	}
	e := result.GetError()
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

// add returns false if the stream is full.
func (s *writeStream) add(write *streamedWrite) bool {
	count := max(len(s.inFlight), len(s.queue))
	isFull := count >= streamWritesMax || s.bytes+write.size > streamBytesMax
	if count >= congestedWritesMax || isFull && time.Since(s.congestedAt) > congestedFor {
		return false
	}
	s.tags++
	write.request.Tag = s.tags
	s.inFlight[s.tags] = write
	s.queue = append(s.queue, write)
	s.bytes += write.size
	notify(s.wake)
	return true
}

func (s *writeStream) noteResponse(results []*v1.StreamedResult) {
	s.responses++
	now := time.Now()
	for _, result := range results {
		wasShed := codes.Code(result.GetError().GetCode()) == codes.ResourceExhausted
		hasLeader := result.GetWritten() != nil || wasShed
		if hasLeader && s.tags >= result.Tag+congestedWrites {
			s.congestedAt = now
		}
		// If a later write was answered first, the gateway had read this one in time.
		write := s.inFlight[result.Tag]
		late := result.Tag > s.window.newestTag &&
			(write == nil && result.Tag <= s.timedOutTag || write != nil && isLate(now.Sub(write.began), write.timeout))
		s.window.noteResult(now, result.Tag, late && hasLeader && s.tags >= result.Tag+windowBacklogMin, write != nil && !wasShed)
	}
}

func (s *writeStream) remove(tag uint64) *streamedWrite {
	write := s.inFlight[tag]
	if write != nil {
		delete(s.inFlight, tag)
		s.bytes -= write.size
	}
	return write
}

// take returns the next message's writes. It skips those that nobody waits for any more, or would by the time of
// their results.
func (s *writeStream) take() []*v1.StreamedWrite {
	writes := make([]*v1.StreamedWrite, 0, len(s.queue))
	for size := 0; len(s.queue) > 0 && size < messageBytesMax; {
		write := s.queue[0]
		s.queue[0], s.queue = nil, s.queue[1:]
		if waited := time.Since(write.began); s.inFlight[write.request.Tag] != nil && !isLate(waited, write.timeout) {
			// The gateway should give up first, since only it can tell that nothing was written.
			left := write.timeout*9/10 - waited
			write.request.TimeoutMs = uint32(min(max(left, time.Millisecond), time.Hour).Milliseconds())
			write.sent = true
			writes = append(writes, write.request)
			size += write.size
		}
	}
	return writes
}

// run opens a stream, and reads its results until it ends.
func (w *sharedWrites) run(c *cluster, l *link, id *identity, opening chan<- struct{}) {
	ctx, cancel := context.WithCancel(outgoing(c.ctx, id))
	defer cancel()
	s := &writeStream{identity: id, cancel: cancel, wake: make(chan struct{}, 1), inFlight: map[uint64]*streamedWrite{}}
	opened := sync.OnceFunc(func() { close(opening) })
	defer opened()
	defer w.end(s)

	watchdog := time.AfterFunc(silenceMax, cancel)
	defer watchdog.Stop()
	stream, err := v1.NewRecordsClient(l.conn).WriteStream(ctx)
	if err != nil {
		return
	}
	if header, _ := stream.Header(); header == nil || !watchdog.Stop() {
		return
	}
	w.mu.Lock()
	// The burst that has opened it may be large, and no response has shown that yet.
	w.stream, s.congestedAt = s, time.Now()
	w.mu.Unlock()
	opened()
	c.spawn(func() { w.send(ctx, s, stream) })
	for {
		results, err := stream.Recv()
		if err != nil {
			return
		}
		w.mu.Lock()
		s.noteResponse(results.Results)
		for _, result := range results.Results {
			if write := s.remove(result.Tag); write != nil {
				write.done <- result
			}
		}
		w.mu.Unlock()
	}
}

func (w *sharedWrites) send(ctx context.Context, s *writeStream, stream v1.Records_WriteStreamClient) {
	defer s.cancel()
	idle := time.NewTicker(streamIdleMax)
	defer idle.Stop()
	var tags uint64
	for {
		select {
		case <-ctx.Done():
			return
		case <-idle.C:
			w.mu.Lock()
			isIdle := s.tags == tags && len(s.inFlight) == 0 && !s.window.applies(time.Now())
			if tags = s.tags; isIdle && w.stream == s {
				w.stream, s.wasIdle = nil, true
			}
			w.mu.Unlock()
			if isIdle {
				return
			}
		case <-s.wake:
			// Callers that got their results together can then share a message.
			runtime.Gosched()
			w.mu.Lock()
			writes := s.take()
			if len(s.queue) > 0 {
				notify(s.wake)
			}
			w.mu.Unlock()
			if len(writes) > 0 && stream.Send(&v1.StreamedWrites{Writes: writes}) != nil {
				return
			}
		}
	}
}

// end leaves each write that was sent in doubt, whatever has ended the stream.
func (w *sharedWrites) end(s *writeStream) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if !s.wasIdle {
		w.notBefore = time.Now().Add(streamPause)
	}
	w.stream, w.opening = nil, nil
	for tag := range s.inFlight {
		s.remove(tag).done <- nil
	}
}

// notify wakes the reader of a channel with room for one, without waiting for it.
func notify(wake chan<- struct{}) {
	select {
	case wake <- struct{}{}:
	default:
	}
}
