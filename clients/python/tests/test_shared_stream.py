"""The state machine of the shared stream and the choice between streams, on a simulated clock."""

from concurrent.futures import Future

import pytest

from evenkeel._calls import Attempt
from evenkeel._shared_stream import SharedStream
from evenkeel._status import DISCONNECTED, SILENT, UNSENT, Code, Status
from evenkeel._stream_choice import StreamChoice
from evenkeel.v1.records_pb2 import GetRequest, WriteError
from evenkeel.v3 import records_pb2 as v3

CHECK = v3.StreamedRequest(tag=0, timeout_ms=1000)


def opening_stream(now=0, metadata=()):
    return SharedStream(metadata, lambda: None, now)


def finish_opening(stream, now=0):
    assert list(take(stream, now)) == [CHECK]
    respond(stream, now, tag=0, error={})
    return stream


def new_stream():
    return finish_opening(opening_stream())


def tick(stream, start, end):
    """Ticks every 10 ms after `start`, up to `end`."""
    for hundredths in range(round(start * 100), round(end * 100)):
        stream.tick((hundredths + 1) / 100)


def add(stream, now=0, timeout=2, key=b"key"):
    get = GetRequest(key=key)
    outcome = Future()
    stream.add(Attempt(0, "", get.SerializeToString(), timeout, (), None, streamed=get), outcome, now)
    return outcome


def take(stream, now=0):
    return v3.StreamedRequests.FromString(stream.take(now)).requests


def respond(stream, now=0, **fields):
    stream.received(v3.StreamedResponses(responses=[fields]).SerializeToString(), now)


def test_a_request_gets_nine_tenths_of_what_is_left():
    stream = new_stream()
    for timeout in (2, 10.5, 1e12):
        add(stream, timeout=timeout)
    assert [request.timeout_ms for request in take(stream, 0.5)] == [1350, 9000, 2**32 - 1]


def test_a_message_is_bounded():
    stream = new_stream()
    for _ in range(20):
        add(stream, key=b"k" * 60_000)
    assert [len(take(stream)) for _ in range(4)] == [8, 8, 4, 0]


def test_each_request_gets_its_own_outcome():
    stream = new_stream()
    found, large, refused, empty = (add(stream) for _ in range(4))
    take(stream)
    error = WriteError(code=8, message="full", reason="DISK_FULL", metadata={"broker_id": "1"}, retry_after_ms=5000)
    for fields in ({"tag": 3, "error": error}, {"tag": 2, "too_large": True}, {"tag": 4}, {"tag": 1, "found": {}}):
        respond(stream, **fields)
    assert refused.result(0) == Status(Code.RESOURCE_EXHAUSTED, "full", "DISK_FULL", {"broker_id": "1"}, 5)
    assert [outcome.result(0) for outcome in (found, large, empty)] == [b"", None, DISCONNECTED]


def test_the_queue_keeps_no_abandoned_request():
    stream = new_stream()
    add(stream)
    add(stream)
    stream.abandon(1)
    assert list(stream._queued) == [2] and [request.tag for request in take(stream)] == [2]


@pytest.mark.parametrize("step", [SharedStream.take, SharedStream.tick])
def test_a_request_that_is_too_late_ends_unsent(step):
    stream = new_stream()
    late = add(stream)
    assert not step(stream, 1) and late.result(0) is UNSENT and UNSENT.did_nothing and not stream.is_over


def test_only_what_was_sent_is_in_doubt_when_the_stream_ends():
    stream = new_stream()
    sent = add(stream)
    take(stream)
    queued = add(stream)
    stream.fail()
    assert not sent.result(0).did_nothing and queued.result(0) is None and add(stream).result(0) is None


@pytest.mark.parametrize("give_up", [lambda stream: stream.abandon(1), lambda stream: stream.tick(2)])
def test_a_withdrawal_precedes_every_write_that_is_waiting(give_up):
    stream = new_stream()
    add(stream)
    take(stream)
    later = add(stream, 1.9)
    give_up(stream)
    withdrawal, request = take(stream, 2)
    assert withdrawal == v3.StreamedRequest(tag=1, timeout_ms=1000) and request.tag == 2
    respond(stream, 2, tag=1, error={})
    assert not later.done() and not take(stream, 2)


def test_an_answered_request_is_not_withdrawn():
    stream = new_stream()
    add(stream)
    take(stream)
    respond(stream, tag=1, found={})
    stream.abandon(1)
    assert not take(stream)


def test_a_silent_stream_is_retired_and_finishes_its_requests():
    stream = new_stream()
    waiting = add(stream)
    take(stream)
    tick(stream, 0, 0.49)
    assert not stream.is_retired
    tick(stream, 0.49, 0.51)
    assert stream.is_retired and add(stream, 0.51).result(0) is None
    tick(stream, 0.51, 1.9)
    assert not waiting.done() and not take(stream, 1.9)
    respond(stream, 1.9, tag=1, found={})
    stream.tick(1.91)
    assert waiting.result(0) == b"" and stream.is_over


def test_a_slow_request_costs_no_stream_while_later_ones_have_results():
    stream = new_stream()
    slow = add(stream)
    take(stream)
    tick(stream, 0, 0.49)
    stream.end_silence()
    tick(stream, 0.49, 2)
    assert slow.result(0) is SILENT and not stream.is_retired


@pytest.mark.parametrize(
    ("response", "is_result"),
    [
        ({"tag": 1, "found": {}}, True),
        ({"tag": 1, "error": {}}, True),
        ({"tag": 1, "error": {"retry_after_ms": 0}}, False),
        ({"tag": 2, "error": {}}, False),
    ],
)
def test_a_result_is_awaited_and_asks_for_no_retry(response, is_result):
    stream = new_stream()
    add(stream)
    take(stream)
    assert stream.received(v3.StreamedResponses(responses=[response]).SerializeToString(), 0) == is_result


def test_impatient_callers_do_not_hide_silence():
    stream = new_stream()
    for tenths in range(6):
        add(stream, tenths / 10)
        take(stream, tenths / 10)
        tick(stream, tenths / 10, (tenths + 1) / 10)
        stream.abandon(tenths + 1)
    assert stream.is_retired


@pytest.mark.parametrize("make", [opening_stream, new_stream])
def test_a_stall_of_the_process_is_no_silence(make):
    stream = make()
    add(stream, timeout=60)
    take(stream)
    tick(stream, 10, 10.1)
    assert not stream.is_over and not stream.is_retired


def test_an_idle_stream_closes():
    stream = new_stream()
    tick(stream, 0, 0.99)
    assert not stream.is_over and not stream.is_retired
    stream.tick(1)
    assert stream.is_over


def test_a_stream_that_does_not_open_fails_with_nothing_in_doubt():
    stream = opening_stream()
    brief = add(stream, timeout=0.5)
    patient = add(stream, timeout=60)
    assert list(take(stream)) == [CHECK]
    tick(stream, 0, 0.99)
    assert brief.result(0) is UNSENT and not patient.done() and not take(stream, 0.99)
    tick(stream, 0.99, 1.01)
    assert patient.result(0) is None and stream.is_over


def test_the_sender_yields_only_while_callers_are_returning():
    stream = new_stream()
    for _ in range(3):
        add(stream)
    assert not stream.is_filling() and take(stream)
    add(stream)
    assert [stream.is_filling(), stream.is_filling()] == [True, False]
    add(stream)
    add(stream)
    assert not stream.is_filling()


def choose(choice, in_flight, now=0, metadata=()):
    return choice.choose(Attempt(0, "", b"", 2, metadata, None), in_flight, now, lambda: opening_stream(now, metadata))


@pytest.fixture
def choice():
    """Its stream has opened at the time 0."""
    choice = StreamChoice()
    finish_opening(choose(choice, 32))
    return choice


def test_eight_requests_open_a_stream_and_thirty_two_wait_for_it():
    choice = StreamChoice()
    assert choose(choice, 7) is None and not choice.streams
    assert [choose(choice, 8), choose(choice, 31)] == [None, None]
    [stream] = choice.streams
    assert choose(choice, 32) is stream
    finish_opening(stream)
    assert choose(choice, 1) is stream


def test_an_old_stream_serves_until_its_successor_is_open(choice):
    [old] = choice.streams
    assert choose(choice, 8, 9.9) is old and choice.streams == [old]
    assert [choose(choice, 8, 20), choose(choice, 32, 20)] == [old, old]
    _, successor = choice.streams
    finish_opening(successor, 20)
    assert choose(choice, 1, 20) is successor and old.is_retired


def test_an_old_stream_of_a_quiet_client_gets_no_successor(choice):
    assert choose(choice, 7, 20) is None
    assert [stream.is_retired for stream in choice.streams] == [True]


def test_other_credentials_retire_a_stream(choice):
    [old] = choice.streams
    assert choose(choice, 32, metadata=(("authorization", "new"),)) is not old and old.is_retired


def test_the_pause_after_a_failure_counts_from_the_streams_beginning(choice):
    choice.streams[0].fail()
    assert choose(choice, 32, 4.9) is None and choose(choice, 32, 5)


def test_a_stream_that_fails_after_a_result_is_replaced_at_once(choice):
    [old] = choice.streams
    add(old)
    take(old)
    respond(old, tag=1, found={})
    old.fail()
    assert choose(choice, 32, 1) not in (None, old)


@pytest.mark.parametrize("end", [SharedStream.retire, lambda stream: stream.tick(1)])
def test_a_retired_or_idle_stream_is_replaced_at_once(choice, end):
    [old] = choice.streams
    end(old)
    assert choose(choice, 32, 1) not in (None, old)
