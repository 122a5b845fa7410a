"""Which stream takes a request, and when it is sent again, on a simulated clock."""

import pytest

from evenkeel._calls import Purpose
from evenkeel._gateway_choice import GatewayChoice
from evenkeel._lane import TICK_MS, Lane
from evenkeel._request_stream import CHECK_TAG, Request
from evenkeel._status import DISCONNECTED, TOO_LARGE, UNANSWERED, UNSENT, Code, Status
from evenkeel.v1.records_pb2 import CONSISTENCY_STALE, GetRequest
from evenkeel.v3 import records_pb2 as v3

SILENCE_MS = 300
OVERTAKEN_MS = 200
ISOLATED = Status(Code.UNAVAILABLE, "cut off", "NO_LEADER")


class Scene:
    """A lane of three gateways, with a clock that only its ticks advance."""

    def __init__(self, offset=0):
        self.choice = GatewayChoice(3)
        self.choice.order = [0, 1, 2]
        self.choice.current = 0
        self.lane = Lane(self, self.choice, 2, offset, Purpose.CALLS)
        self.now = 3600
        self.opened = []
        self.on_new = []
        self.silent = []

    def open(self, lane, stream, on_new_connection):
        stream.identity = lane.identity
        self.opened.append(stream)
        self.on_new.append(on_new_connection)

    def adopt(self, stream):
        pass

    def cancel(self, stream):
        pass

    def declare_silent(self, stream):
        self.silent.append(stream)

    def put(self, timeout=60, size=10):
        return self.begin(v3.WriteRequest(), timeout, size)

    def get(self, **fields):
        return self.begin(GetRequest(**fields), timeout=60, size=10)

    def begin(self, body, timeout, size):
        request = Request(body, size, self.now, self.now + timeout, lambda: None)
        self.lane.enqueue(request, self.now)
        return request

    def wait(self, milliseconds):
        for _ in range(milliseconds // TICK_MS):
            self.now += TICK_MS / 1000
            self.lane.tick(self.now)

    def accept(self, number):
        """Answers the check of the stream with this number."""
        stream = self.opened[number]
        assert self.tags(stream) == [CHECK_TAG]
        self.answer(stream, CHECK_TAG)
        return stream

    def answer(self, stream, *tags, window=0):
        responses = [{"tag": tag, "found": {}} for tag in tags]
        self.lane.received(stream, v3.StreamedResponses(responses=responses, window=window), self.now)

    def take(self, stream):
        message = self.lane.take(stream, self.now)
        return [] if message is None else list(message.requests)

    def tags(self, stream):
        return [request.tag for request in self.take(stream)]

    def give_up(self, request):
        self.lane.abandon(request, self.now)
        return request.outcome

    @property
    def gateways(self):
        return [stream.gateway for stream in self.opened]


@pytest.fixture
def scene():
    return Scene()


@pytest.fixture
def stream(scene):
    """It has served a request."""
    scene.put()
    stream = scene.accept(0)
    assert scene.tags(stream) == [1]
    scene.answer(stream, 1)
    return stream


def test_a_request_is_sent_once_while_its_stream_shows_progress(scene, stream):
    scene.put()
    assert scene.tags(stream) == [2]
    for _ in range(50):
        scene.wait(100)
        scene.answer(stream)
        assert scene.tags(stream) == []
    assert scene.gateways == [0]


def test_a_silent_stream_keeps_its_requests_until_another_has_opened(scene, stream):
    sent = scene.put()
    assert scene.tags(stream) == [2]
    scene.wait(SILENCE_MS)
    unsent = scene.put()
    assert scene.tags(stream) == []
    scene.wait(SILENCE_MS)
    assert scene.gateways == [0, 1, 2, 0] and scene.on_new == [False, False, True, False] and not sent.was_lost

    following = scene.accept(2)
    assert scene.tags(following) == [1]
    scene.answer(following, 1)
    scene.wait(OVERTAKEN_MS)
    assert scene.tags(following) == [2]
    assert sent.was_lost and sent.stream is following and not unsent.was_lost
    assert scene.choice.current == 2 and scene.silent[0] is stream


def test_nothing_is_sent_again_if_both_streams_respond_after_a_stall(scene, stream):
    request = scene.put()
    assert scene.tags(stream) == [2]
    scene.wait(4000)
    following = scene.accept(1)
    scene.wait(OVERTAKEN_MS - TICK_MS)
    scene.answer(stream, 2)
    scene.wait(1000)
    assert scene.tags(following) == []
    assert request.is_answered and not request.was_lost and scene.lane.streams == [following]


def test_impatient_callers_do_not_hide_silence(scene, stream):
    for _ in range(SILENCE_MS // TICK_MS):
        request = scene.put()
        scene.take(stream)
        scene.wait(TICK_MS)
        scene.give_up(request)
    assert scene.gateways == [0, 1]


def test_a_withdrawal_precedes_later_requests(scene, stream):
    sent = scene.put()
    assert scene.tags(stream) == [2]
    unsent = scene.put()
    scene.put()
    assert [scene.give_up(sent), scene.give_up(unsent)] == [UNANSWERED, UNSENT]
    assert [(request.tag, request.HasField("request_id")) for request in scene.take(stream)] == [(2, False), (3, True)]
    assert (len(stream.waiting), len(scene.lane.queue.requests), scene.lane.queue.size) == (1, 0, 0)


def test_a_backlog_waits_for_the_window_and_skips_what_is_too_late(scene, stream):
    scene.answer(stream, window=2)
    requests = [scene.put(timeout) for timeout in (60, 60, 1, 60, 1)]
    assert [scene.tags(stream), scene.tags(stream)] == [[2, 3], []]
    scene.now += 0.6
    scene.answer(stream, 2, 3, window=2)
    assert scene.tags(stream) == [4, 5]
    # The last one is as late as the third, but keeps no other waiting.
    assert [scene.give_up(request) for request in requests[2:]] == [UNSENT, UNANSWERED, UNANSWERED]


def test_an_outage_does_not_make_the_backlog_too_late(scene, stream):
    scene.answer(stream, window=1)
    requests = [scene.put(15) for _ in range(3)]
    assert scene.tags(stream) == [2]
    scene.now += 10
    scene.answer(stream, 2, window=1)
    assert scene.tags(stream) == [3] and scene.give_up(requests[1]) == UNANSWERED


def test_a_message_has_about_64_kib_and_most_of_its_requests_time(scene, stream):
    for _ in range(3):
        scene.put(timeout=10, size=40 << 10)
    assert [[request.timeout_ms for request in scene.take(stream)] for _ in range(2)] == [[9000, 9000], [9000]]


def test_only_a_lone_first_try_may_get_a_response_of_any_size(scene, stream):
    lone = scene.get()
    assert [request.any_size for request in scene.take(stream)] == [True]
    second = scene.get()
    assert [request.any_size for request in scene.take(stream)] == [False]
    scene.lane.received(stream, v3.StreamedResponses(responses=[{"tag": second.tag, "too_large": True}]), scene.now)
    scene.lane.ended(stream, DISCONNECTED, scene.now)
    assert [request.any_size for request in scene.take(scene.opened[1])] == [False, False], "the check and the get"
    assert second.outcome is TOO_LARGE and not lone.is_done


def test_a_queue_outlasts_streams_that_fail_and_keeps_its_order(scene, stream):
    requests = [scene.put(), scene.put()]
    assert scene.tags(stream) == [2, 3]
    requests.append(scene.put())
    for number in range(4):
        scene.lane.ended(scene.opened[number], DISCONNECTED, scene.now)
    assert scene.gateways == [0, 1, 2, 0]
    scene.wait(350)
    assert scene.tags(scene.accept(4)) == [1, 2, 3]
    assert [(request.tag, request.was_lost) for request in requests] == [(1, True), (2, True), (3, False)]


def test_a_sent_request_is_in_doubt_even_if_evenkeel_has_ended_the_stream(scene, stream):
    request = scene.put()
    scene.take(stream)
    scene.lane.ended(stream, Status(Code.UNAVAILABLE, "stopping", "STOPPING"), scene.now)
    assert request.was_lost and not request.is_done


@pytest.mark.parametrize(
    ("status", "is_about_tls", "is_passed_on"),
    [
        (Status(Code.UNAUTHENTICATED, "revoked", "UNKNOWN_TOKEN"), False, True),
        (Status(Code.UNAVAILABLE, "CERTIFICATE_VERIFY_FAILED"), True, True),
        (Status(Code.UNAUTHENTICATED, "from a proxy"), False, False),
    ],
)
def test_only_a_final_refusal_or_tls_ends_the_waiting_calls(scene, status, is_about_tls, is_passed_on):
    request = scene.put()
    scene.lane.ended(scene.opened[0], status, scene.now, is_about_tls=is_about_tls)
    assert request.is_done == is_passed_on
    assert scene.give_up(request).message == status.message and request.outcome.did_nothing


def test_each_call_learns_of_a_final_refusal_at_once(scene):
    for number in range(10):
        request = scene.put()
        scene.lane.ended(scene.opened[number], Status(Code.UNAUTHENTICATED, "no", "UNKNOWN_TOKEN"), scene.now)
        assert request.outcome.reason == "UNKNOWN_TOKEN"


def test_only_stale_gets_leave_the_queue_at_an_isolated_gateway(scene):
    before = [scene.put(), scene.get(consistency=CONSISTENCY_STALE)]
    scene.lane.ended(scene.opened[0], ISOLATED, scene.now)
    after = [scene.put(), scene.get(consistency=CONSISTENCY_STALE)]
    assert [(request.is_done, request.outcome) for request in before + after] == [(False, None), (True, None)] * 2


def test_an_idle_stream_needs_no_ticks_and_takes_the_next_request_while_its_successor_opens(scene, stream):
    assert not scene.lane.tick(scene.now)
    scene.now += 3600
    scene.put()
    assert scene.gateways == [0, 0] and scene.tags(stream) == [2]
    scene.accept(1)
    scene.answer(stream, 2)
    assert not scene.lane.tick(scene.now) and scene.lane.streams == scene.opened[1:]


def test_the_end_of_an_idle_stream_is_no_reason_to_leave_its_gateway(scene, stream):
    scene.lane.ended(stream, DISCONNECTED, scene.now)
    scene.put()
    assert scene.gateways == [0, 0]


def test_new_credentials_get_a_new_stream(scene, stream):
    scene.lane.identity = "new"
    scene.put()
    assert scene.tags(stream) == [] and scene.tags(scene.accept(1)) == [1]


def test_a_lane_for_calls_that_were_turned_away_moves_no_other():
    scene = Scene(offset=1)
    scene.put()
    assert scene.accept(0).gateway == 1 and scene.choice.current == 0


def test_forks_in_a_row_neither_leave_the_gateway_nor_pause(scene, stream):
    scene.put()
    for number in range(5):
        scene.lane.interrupted(scene.opened[number], scene.now)
    assert scene.gateways == [0] * 6


def test_the_stream_checks_the_gateway_for_single_calls(scene, stream):
    scene.lane.begin_single()
    scene.wait(100)
    assert scene.tags(stream) == [CHECK_TAG]
    scene.wait(SILENCE_MS)
    scene.accept(1)
    scene.wait(OVERTAKEN_MS)
    assert scene.silent == [stream]


def test_gets_leave_with_the_check_and_writes_wait_for_its_response(scene):
    abandoned, early, _, _ = scene.get(), scene.get(), scene.put(), scene.get()
    stream = scene.opened[0]
    assert scene.tags(stream) == [CHECK_TAG, 1, 2]
    assert scene.tags(stream) == []
    scene.give_up(abandoned)
    scene.answer(stream, CHECK_TAG, 1, 2)
    assert early.is_answered and not abandoned.is_answered
    assert scene.tags(stream) == [3, 4]


def test_an_early_get_takes_the_stream_that_opens_first(scene):
    get = scene.get()
    assert scene.tags(scene.opened[0]) == [CHECK_TAG, 1]
    scene.wait(SILENCE_MS)
    following = scene.accept(1)
    assert scene.tags(following) == [1]
    scene.answer(scene.opened[0], CHECK_TAG, 1)
    assert get.stream is following and not get.is_done and not get.was_lost
