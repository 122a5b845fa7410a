package evenkeel

import (
	"slices"
	"testing"
	"time"

	v1 "evenkeel/v1"
	v3 "evenkeel/v3"
)

const streamStart = time.Hour

func openedStream() *requestStream {
	s := newRequestStream(nil, nil)
	s.take(streamStart)
	s.receive(nil)
	return s
}

func addGet(s *requestStream, timeout time.Duration, size int) *streamedRequest {
	return s.enqueue(attempt{began: streamStart, timeout: timeout, call: &call{size: size}}, new(v1.GetRequest))
}

func expectTags(t *testing.T, s *requestStream, want ...uint64) {
	t.Helper()
	var tags []uint64
	for _, request := range s.take(streamStart) {
		tags = append(tags, request.Tag)
	}
	if !slices.Equal(tags, want) {
		t.Fatalf("a message with the tags %v, want %v", tags, want)
	}
}

// passTicks reports whether the last one ends the stream.
func passTicks(s *requestStream, count int) (ends bool) {
	for range count {
		ends = s.tick()
	}
	return ends
}

func TestOnlyTheCheckIsSentUntilItIsAnswered(t *testing.T) {
	s := newRequestStream(nil, nil)
	addGet(s, time.Minute, 0)
	expectTags(t, s, checkTag)
	if passTicks(s, ticksToOpenMax-1) {
		t.Fatal("the stream was given up early")
	}
	expectTags(t, s)
	s.receive([]*v3.StreamedResponse{{Tag: checkTag}})
	expectTags(t, s, 1)
	if !passTicks(newRequestStream(nil, nil), ticksToOpenMax) {
		t.Error("a stream may take for ever to open")
	}
}

func TestAMessageTakesWhatIsStillWanted(t *testing.T) {
	s := openedStream()
	wanted := addGet(s, 3*time.Second, 0)
	late := addGet(s, 2*time.Second, 0)
	abandoned := addGet(s, time.Minute, 0)
	s.abandon(abandoned.message.Tag)
	for range 10 {
		addGet(s, time.Minute, streamedBytesMax)
	}
	var counts []int
	for range 3 {
		counts = append(counts, len(s.take(streamStart+time.Second)))
	}
	if !slices.Equal(counts, []int{9, 2, 0}) || late.sent || abandoned.sent {
		t.Errorf("messages of %v requests; sent the late one: %t, the abandoned one: %t", counts, late.sent, abandoned.sent)
	}
	if wanted.message.TimeoutMs != 1800 {
		t.Errorf("a timeout of %d ms with 2 s left", wanted.message.TimeoutMs)
	}
}

func TestAWithdrawalPrecedesLaterRequests(t *testing.T) {
	s := openedStream()
	addGet(s, time.Minute, 0)
	expectTags(t, s, 1)
	addGet(s, time.Minute, 0)
	s.abandon(1)
	expectTags(t, s, 1, 2)
}

func TestASlowRequestCostsNoStreamWhileLaterOnesHaveResults(t *testing.T) {
	s := openedStream()
	addGet(s, time.Minute, 0)
	expectTags(t, s, 1)
	passTicks(s, ticksBeforeRetired-1)
	s.endSilence()
	if passTicks(s, 3*ticksBeforeRetired); s.isSilent {
		t.Error("a request that waits for a leader has cost the stream")
	}
}

func TestImpatientCallersDoNotHideSilence(t *testing.T) {
	s := openedStream()
	for tag := uint64(1); tag <= ticksBeforeRetired; tag++ {
		addGet(s, time.Minute, 0)
		s.take(streamStart)
		s.tick()
		s.abandon(tag)
		if s.receive([]*v3.StreamedResponse{{Tag: tag}}) {
			t.Fatal("the response to a withdrawal counts as a result")
		}
	}
	if !s.isSilent {
		t.Error("the silence of a stream whose callers have left goes unnoticed")
	}
}

func TestOnlyAnErrorThatAsksForARetryIsNoResult(t *testing.T) {
	for retryAfter, want := range map[*uint32]bool{nil: true, new(uint32): false} {
		s := openedStream()
		addGet(s, time.Minute, 0)
		expectTags(t, s, 1)
		failure := &v3.StreamedResponse_Error{Error: &v1.WriteError{RetryAfterMs: retryAfter}}
		if got := s.receive([]*v3.StreamedResponse{{Tag: 1, Result: failure}}); got != want {
			t.Errorf("%v is a result: %t", failure, got)
		}
	}
}

func TestASilentStreamKeepsItsRequests(t *testing.T) {
	s := openedStream()
	r := addGet(s, time.Minute, 0)
	expectTags(t, s, 1)
	if passTicks(s, 10*idleTicksMax) || !s.isSilent {
		t.Fatalf("silent: %t, closed: %t", s.isSilent, s.isClosed)
	}
	s.receive([]*v3.StreamedResponse{{Tag: 1}})
	if len(r.done) != 1 || !passTicks(s, idleTicksMax) {
		t.Errorf("%d responses, closed: %t", len(r.done), s.isClosed)
	}
}
