package evenkeel

import (
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	v1 "evenkeel/v1"
	v3 "evenkeel/v3"
)

// A scene is a lane of three gateways, with a clock that only its ticks advance.
type scene struct {
	*lane
	t   *testing.T
	now time.Duration
	// opened has every stream that the lane has begun, and silent those whose gateway it has declared silent.
	opened, silent []*requestStream
	onNew          []bool
}

func newScene(t *testing.T) *scene {
	c := &scene{t: t, now: time.Hour}
	c.lane = &lane{effects: c, gateways: newRing([]string{"a", "b", "c"}), silenceMax: 2 * time.Second, passed: noIndex}
	return c
}

// openedScene has an open stream that has served a request.
func openedScene(t *testing.T) (*scene, *requestStream) {
	c := newScene(t)
	c.put(time.Minute, 10)
	s := c.accept(0)
	c.expectTags(s, 1)
	c.answer(s, 1)
	return c, s
}

func (c *scene) open(_ *lane, index int32, onNewConnection bool) *requestStream {
	s := newRequestStream(index, nil, c.now)
	s.cancel = func() {}
	c.opened = append(c.opened, s)
	c.onNew = append(c.onNew, onNewConnection)
	return s
}

func (c *scene) adopt(*requestStream) {}

func (c *scene) declareSilent(s *requestStream) { c.silent = append(c.silent, s) }

func (c *scene) put(timeout time.Duration, size int) *streamedRequest {
	return c.begin(&streamedRequest{write: new(v3.WriteRequest), size: size}, timeout)
}

func (c *scene) get() *streamedRequest {
	return c.begin(&streamedRequest{get: new(v1.GetRequest)}, time.Minute)
}

func (c *scene) begin(r *streamedRequest, timeout time.Duration) *streamedRequest {
	r.began, r.deadline, r.done = c.now, c.now+timeout, make(chan struct{}, 1)
	c.enqueue(r, c.now)
	return r
}

func (c *scene) pass(d time.Duration) {
	for range d / laneTick {
		c.now += laneTick
		c.tick(c.now)
	}
}

// accept answers the check of the stream with this number.
func (c *scene) accept(number int) *requestStream {
	c.t.Helper()
	s := c.opened[number]
	c.expectTags(s, checkTag)
	c.answer(s, checkTag)
	return s
}

func (c *scene) answer(s *requestStream, tags ...uint64) {
	message := new(v3.StreamedResponses)
	for _, tag := range tags {
		message.Responses = append(message.Responses, &v3.StreamedResponse{Tag: tag})
	}
	c.received(s, message, c.now)
}

func (c *scene) expectTags(s *requestStream, want ...uint64) {
	c.t.Helper()
	var got []uint64
	for _, request := range c.take(s, c.now) {
		got = append(got, request.Tag)
	}
	if !slices.Equal(got, want) {
		c.t.Fatalf("the next message has the tags %v, want %v", got, want)
	}
}

func (c *scene) expectOpened(indexes ...int32) {
	c.t.Helper()
	var got []int32
	for _, s := range c.opened {
		got = append(got, s.index)
	}
	if !slices.Equal(got, indexes) {
		c.t.Fatalf("streams have begun at %v, want %v", got, indexes)
	}
}

func TestARequestIsSentOnceWhileItsStreamShowsProgress(t *testing.T) {
	c, s := openedScene(t)
	c.put(time.Minute, 10)
	c.expectTags(s, 2)
	for range 50 {
		c.pass(100 * time.Millisecond)
		c.answer(s)
		c.expectTags(s)
	}
	c.expectOpened(0)
}

func TestASilentStreamKeepsItsRequestsUntilAnotherHasOpened(t *testing.T) {
	c, s := openedScene(t)
	sent := c.put(time.Minute, 10)
	c.expectTags(s, 2)
	c.pass(silenceMin)
	unsent := c.put(time.Minute, 10)
	c.expectTags(s)
	c.pass(silenceMin)
	c.expectOpened(0, 1, 2, 0)
	if sent.wasLost || !slices.Equal(c.onNew, []bool{false, false, true, false}) {
		t.Fatalf("lost: %v; on new connections: %v", sent.wasLost, c.onNew)
	}

	next := c.accept(2)
	c.expectTags(next, 1)
	c.answer(next, 1)
	c.pass(overtakenMax)
	c.expectTags(next, 2)
	if !sent.wasLost || sent.stream != next || unsent.wasLost || c.gateways.preferred.Load() != 2 || c.silent[0] != s {
		t.Errorf("%+v and %+v, with the gateway %d", sent, unsent, c.gateways.preferred.Load())
	}
}

func TestARefusalByAnIsolatedGatewaySparesTheNextStreamANewConnection(t *testing.T) {
	c, s := openedScene(t)
	c.put(time.Minute, 10)
	c.expectTags(s, 2)
	c.pass(silenceMin)
	c.ended(c.opened[1], &failure{code: codes.Unavailable, reason: "NO_LEADER", fromEvenkeel: true}, c.now)
	c.pass(silenceMin - laneTick)
	if !slices.Equal(c.onNew, []bool{false, false, false}) {
		t.Errorf("on new connections: %v", c.onNew)
	}
}

func TestEachCallLearnsOfAFinalRefusalAtOnce(t *testing.T) {
	c := newScene(t)
	refusal := &failure{code: codes.Unauthenticated, reason: "UNKNOWN_TOKEN", fromEvenkeel: true}
	for number := range 10 {
		r := c.put(time.Minute, 10)
		if len(c.opened) != number+1 {
			t.Fatalf("%d calls have begun %d streams", number+1, len(c.opened))
		}
		c.ended(c.opened[number], refusal, c.now)
		if r.failure != refusal {
			t.Fatalf("call %d has the failure %v", number, r.failure)
		}
	}
}

func TestNothingIsSentAgainIfBothStreamsRespondAfterAStall(t *testing.T) {
	c, s := openedScene(t)
	r := c.put(time.Minute, 10)
	c.expectTags(s, 2)
	c.pass(4 * time.Second)
	next := c.accept(1)
	c.pass(overtakenMax - laneTick)
	c.answer(s, 2)
	c.pass(time.Second)
	c.expectTags(next)
	if r.response == nil || r.wasLost || !slices.Equal(c.streams, []*requestStream{next}) {
		t.Errorf("%+v, with %d streams", r, len(c.streams))
	}
}

func TestImpatientCallersDoNotHideSilence(t *testing.T) {
	c, s := openedScene(t)
	for range silenceMin / laneTick {
		r := c.put(time.Minute, 10)
		c.take(s, c.now)
		c.pass(laneTick)
		c.abandon(r, c.now)
	}
	c.expectOpened(0, 1)
}

func TestAWithdrawalPrecedesLaterRequests(t *testing.T) {
	c, s := openedScene(t)
	sent := c.put(time.Minute, 10)
	c.expectTags(s, 2)
	unsent := c.put(time.Minute, 10)
	c.put(time.Minute, 10)
	c.abandon(sent, c.now)
	c.abandon(unsent, c.now)
	c.expectTags(s, 2, 3)
	if len(s.waiting) != 1 || c.queue.requests.Len() != 0 || c.queue.bytes != 0 {
		t.Errorf("%d wait, and %d bytes are queued", len(s.waiting), c.queue.bytes)
	}
}

func TestABacklogWaitsForTheWindowAndSkipsWhatIsTooLate(t *testing.T) {
	c, s := openedScene(t)
	c.received(s, &v3.StreamedResponses{Window: 2}, c.now)
	var all []*streamedRequest
	for _, timeout := range []time.Duration{60, 60, 1, 60, 1} {
		all = append(all, c.put(timeout*time.Second, 10))
	}
	c.expectTags(s, 2, 3)
	c.expectTags(s)
	c.now += 600 * time.Millisecond
	c.received(s, &v3.StreamedResponses{Window: 2, Responses: []*v3.StreamedResponse{{Tag: 2}, {Tag: 3}}}, c.now)
	c.expectTags(s, 4, 5)
	// The last one is as late as the third, but keeps no other waiting.
	if c.whyUnanswered(all[2]).sent || !c.whyUnanswered(all[3]).sent || !c.whyUnanswered(all[4]).sent {
		t.Errorf("%+v", all[2:])
	}
}

func TestAnOutageDoesNotMakeTheBacklogTooLate(t *testing.T) {
	c, s := openedScene(t)
	c.received(s, &v3.StreamedResponses{Window: 1}, c.now)
	var all []*streamedRequest
	for range 3 {
		all = append(all, c.put(15*time.Second, 10))
	}
	c.expectTags(s, 2)
	c.now += 10 * time.Second
	c.received(s, &v3.StreamedResponses{Window: 1, Responses: []*v3.StreamedResponse{{Tag: 2}}}, c.now)
	c.expectTags(s, 3)
	if !c.whyUnanswered(all[1]).sent {
		t.Error("the second request was skipped")
	}
}

func TestAQueueOutlastsStreamsThatFailAndKeepsItsOrder(t *testing.T) {
	c, s := openedScene(t)
	first, second := c.put(time.Minute, 10), c.put(time.Minute, 10)
	c.expectTags(s, 2, 3)
	third := c.put(time.Minute, 10)
	for number := range 4 {
		c.ended(c.opened[number], &failure{code: codes.Unavailable}, c.now)
	}
	c.expectOpened(0, 1, 2, 0)
	c.pass(backoff(laneFailuresMax) * 3)
	next := c.accept(4)
	c.expectTags(next, 1, 2, 3)
	if first.tag != 1 || second.tag != 2 || third.tag != 3 || third.wasLost {
		t.Errorf("%+v, %+v, %+v", first, second, third)
	}
}

func TestAnIdleStreamNeedsNoTicksAndTakesTheNextRequestWhileItsSuccessorOpens(t *testing.T) {
	c, s := openedScene(t)
	if c.tick(c.now) {
		t.Error("an idle lane wants ticks")
	}
	c.now += time.Hour
	c.put(time.Minute, 10)
	c.expectOpened(0, 0)
	c.expectTags(s, 2)
	c.accept(1)
	c.answer(s, 2)
	if c.tick(c.now) || !slices.Equal(c.streams, c.opened[1:]) {
		t.Errorf("%d streams are left", len(c.streams))
	}
}

func TestTheEndOfAnIdleStreamIsNoReasonToLeaveItsGateway(t *testing.T) {
	c, s := openedScene(t)
	c.ended(s, &failure{code: codes.Unavailable}, c.now)
	c.put(time.Minute, 10)
	c.expectOpened(0, 0)
}

func TestTheStreamChecksTheGatewayForSingleCalls(t *testing.T) {
	c, s := openedScene(t)
	c.singles = 1
	c.pass(checkAfter)
	c.expectTags(s, checkTag)
	c.pass(silenceMin)
	c.accept(1)
	c.pass(overtakenMax)
	if !slices.Equal(c.silent, []*requestStream{s}) {
		t.Errorf("%d gateways are silent", len(c.silent))
	}
}

func TestGetsLeaveWithTheCheckAndWritesWaitForItsResponse(t *testing.T) {
	c := newScene(t)
	abandoned, early := c.get(), c.get()
	c.put(time.Minute, 10)
	c.get()
	s := c.opened[0]
	c.expectTags(s, checkTag, 1, 2)
	c.expectTags(s)
	c.abandon(abandoned, c.now)
	c.answer(s, checkTag, 1, 2)
	if early.response == nil || abandoned.response != nil {
		t.Errorf("%+v, %+v", early, abandoned)
	}
	c.expectTags(s, 3, 4)
}

func TestAnEarlyGetTakesTheStreamThatOpensFirst(t *testing.T) {
	c := newScene(t)
	get := c.get()
	c.expectTags(c.opened[0], checkTag, 1)
	c.pass(silenceMin)
	next := c.accept(1)
	c.expectTags(next, 1)
	c.answer(c.opened[0], checkTag, 1)
	if get.stream != next || get.response != nil || get.wasLost {
		t.Errorf("%+v", get)
	}
}
