"""The state machine of the shared stream, on a simulated clock."""

from concurrent.futures import Future

import pytest

from evenkeel._calls import Attempt
from evenkeel._shared_stream import SharedStream
from evenkeel._status import DISCONNECTED, SILENT, UNSENT, Code, Status
from evenkeel.v1.records_pb2 import GetRequest, WriteError
from evenkeel.v3 import records_pb2 as v3


def new_stream(has_headers=True):
    stream = SharedStream((), lambda: None, 0)
    if has_headers is not None:
        stream.opened(has_headers, 0)
    return stream


def add(stream, now=0, timeout=2, key=b"key"):
    get, outcome = GetRequest(key=key), Future()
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
    assert [len(take(stream)) for _ in range(4)] == [9, 9, 2, 0]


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
    add(stream), add(stream)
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
    stream.end(3)
    assert not sent.result(0).did_nothing and queued.result(0) is None and add(stream).result(0) is None
    assert stream.reopen_at == 8


@pytest.mark.parametrize("others_get_responses", [True, False])
def test_a_timeout_ends_only_a_silent_stream(others_get_responses):
    stream = new_stream()
    slow = add(stream)
    add(stream)
    take(stream)
    stream.tick(1.9)
    assert not slow.done()
    if others_get_responses:
        respond(stream, 1.9, tag=2, found={})
    stream.tick(2)
    assert slow.result(0) is SILENT and stream.is_over != others_get_responses


def test_an_idle_stream_closes_and_may_reopen_at_once():
    stream = new_stream()
    stream.tick(0.9)
    assert not stream.is_over
    stream.tick(1)
    stream.end(1)
    assert stream.is_over and stream.reopen_at == 1


@pytest.mark.parametrize(("timeout", "given_up_at"), [(60, 1), (0.5, 0.25)])
def test_a_stream_that_does_not_open_leaves_time_for_a_call(timeout, given_up_at):
    stream = new_stream(has_headers=None)
    outcome = add(stream, timeout=timeout)
    assert not take(stream, 0.2)
    stream.tick(given_up_at)
    assert outcome.result(0) is None and stream.reopen_at == given_up_at + 5


def test_empty_headers_may_be_a_refusal():
    stream = new_stream(has_headers=False)
    add(stream)
    assert [len(take(stream, now)) for now in (0.05, 0.1)] == [0, 1]


def test_the_sender_yields_only_while_callers_are_returning():
    stream = new_stream()
    for _ in range(3):
        add(stream)
    assert not stream.is_filling() and take(stream)
    add(stream)
    assert [stream.is_filling(), stream.is_filling()] == [True, False]
    add(stream), add(stream)
    assert not stream.is_filling()
