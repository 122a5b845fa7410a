"""The stream on which a busy client sends its gets and writes. No I/O; threads may share it.

A message with many requests costs the client and the gateway far less than a call for each. A request is only one
attempt of its call, so whatever happens to the stream, each caller recovers by itself.
"""

import math
import random
import threading
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from evenkeel._calls import Attempt
from evenkeel._status import DISCONNECTED, SILENT, UNSENT, Status
from evenkeel.v1.records_pb2 import GetRequest
from evenkeel.v3 import records_pb2 as v3

# A gateway that is short of streams may refuse this one.
_OPTIONAL = (("evenkeel-optional-stream", "true"),)
_MESSAGE_BYTES = 512 << 10
# No request has this tag, so an empty request under it only asks for a response.
_CHECK_TAG = 0
# A full stream would leave a request without a timeout unread.
_EMPTY_TIMEOUT_MS = 1000
# A stream that has owed a result for so long is retired, or fails if it is still opening.
_RETIRE_SECONDS = 0.5
_OPENING_SECONDS = 1
# A longer gap between two ticks is a stall of this process, in which a response may have arrived unread.
_TICK_GAP_SECONDS_MAX = 0.1
# The least and the greatest age at which a stream is replaced.
_AGE_SECONDS = (10.0, 20.0)
_IDLE_SECONDS = 1
_TIMEOUT_MS_MAX = 2**32 - 1

# `None` asks for a single call within the same attempt.
Outcome = bytes | Status | None


def opening(first: Attempt) -> Attempt:
    """The call of a stream with the gateway and the credentials of an attempt."""
    return Attempt(first.gateway, "/evenkeel.v3.Requests/Stream", b"", None, first.metadata + _OPTIONAL, first.identity)


class Waiter(Protocol):
    """A future of asyncio, or one for threads."""

    def done(self) -> bool: ...

    def set_result(self, result: Outcome, /) -> None: ...


@dataclass(slots=True)
class _Request:
    attempt: Attempt
    waiter: Waiter
    deadline: float
    # When it is too late to send it, and once it is sent, its deadline.
    due: float

    def finish(self, outcome: Outcome) -> None:
        if not self.waiter.done():
            self.waiter.set_result(outcome)


class SharedStream:
    """`wake` tells the sender that `take` may have a message, or that the stream is over."""

    def __init__(self, metadata: tuple[tuple[str, str], ...], wake: Callable[[], object], now: float) -> None:
        self.metadata = metadata
        self._wake = wake
        # It has had a response. Until then it sends only a check, so a refusal leaves no write in doubt.
        self.is_open = False
        # It takes no new requests, and closes once it has finished those that it has.
        self.is_retired = False
        self.is_over = False
        self.has_failed = False
        self.had_result = False
        self.began = now
        # A signal handler may make a call in a thread that holds it.
        self._lock = threading.RLock()
        # The requests whose attempts still wait, by tag.
        self._queued: OrderedDict[int, _Request] = OrderedDict()
        self._sent: dict[int, _Request] = {}
        self._last_tag = _CHECK_TAG
        # The tags of the check and the withdrawals with which the next message begins.
        self._empty_tags = [_CHECK_TAG]
        # The length of the queue when `is_filling` was last asked.
        self._length = 0
        # No request is due before this.
        self._due = math.inf
        self._old_at = math.inf
        self._used_at = now
        # For how long it has owed a result, and up to when that is counted. The latter is `None` if it owes none.
        self._silence = 0.0
        self._silence_counted_at: float | None = now
        wake()

    def is_old(self, now: float) -> bool:
        return now >= self._old_at

    def retire(self) -> None:
        self.is_retired = True

    def add(self, attempt: Attempt, waiter: Waiter, now: float) -> int:
        """Returns the tag. The waiter gets an outcome, unless the caller abandons the request."""
        timeout = attempt.timeout or math.inf
        request = _Request(attempt, waiter, deadline=now + timeout, due=now + timeout / 2)
        with self._lock:
            self._last_tag += 1
            tag = self._last_tag
            if self.is_over or self.is_retired:
                request.finish(None)
                return tag
            self._queued[tag] = request
            self._due = min(self._due, request.due)
            self._used_at = now
            if len(self._queued) == 1:
                self._wake()
            return tag

    def abandon(self, tag: int) -> None:
        """Withdraws a request that was sent and has no response. The gateway could apply it after a later write."""
        with self._lock:
            self._queued.pop(tag, None)
            if self._sent.pop(tag, None):
                self._empty_tags.append(tag)
                self._wake()

    def is_filling(self) -> bool:
        """Whether the queue has grown since the last question or message, and most callers are still to return."""
        before = self._length
        self._length = len(self._queued)
        return before < self._length < len(self._sent)

    def take(self, now: float) -> bytes:
        """The next message, or nothing. Its requests are in doubt from now on."""
        message = v3.StreamedRequests()
        with self._lock:
            self._length = 0
            while self._empty_tags:
                message.requests.add(tag=self._empty_tags.pop(), timeout_ms=_EMPTY_TIMEOUT_MS)
            if self.is_open:
                self._fill(message, now)
        return message.SerializeToString()

    def received(self, encoded: bytes, now: float) -> bool:
        """Returns whether it has a result, which is any awaited response but an error that asks for a retry.

        A gateway that is cut off from the cluster still sends those.
        """
        responses = v3.StreamedResponses.FromString(encoded).responses
        has_result = False
        with self._lock:
            if not self.is_open:
                self.is_open = True
                self._old_at = now + random.uniform(*_AGE_SECONDS)
                self._used_at = now
                self.end_silence()
                self._wake()
            for response in responses:
                # Nobody waits for the response to an empty request.
                if request := self._sent.pop(response.tag, None):
                    has_result = has_result or not response.error.HasField("retry_after_ms")
                    request.finish(_outcome(response))
            self.had_result = self.had_result or has_result
        return has_result

    def end_silence(self) -> None:
        """To be called when any stream of its connection has had a result."""
        with self._lock:
            if self.is_open:
                self._silence = 0
                self._silence_counted_at = None

    def tick(self, now: float) -> None:
        """Does what is due. One regular tick costs less than a timer for each request."""
        with self._lock:
            if self._queued or self._sent:
                self._used_at = max(self._used_at, now)
            if now >= self._due:
                self._expire(now)
            self._judge_silence(now)
            if self._is_done(now):
                self._close()

    def fail(self) -> None:
        """Whatever has ended the stream says nothing about the requests that were sent."""
        with self._lock:
            if not self.is_over:
                self.has_failed = True
                self._close()

    def _close(self) -> None:
        self.is_over = True
        self._empty_tags.clear()
        for requests, outcome in ((self._queued, None), (self._sent, DISCONNECTED)):
            for tag in list(requests):
                requests.pop(tag).finish(outcome)
        self._wake()

    def _is_done(self, now: float) -> bool:
        """Whether to close it. One that never opens has to fail instead, so that its connection pauses."""
        if self._queued or self._sent:
            return False
        if self.is_retired and not self._empty_tags:
            return True
        return self.is_open and now >= self._used_at + _IDLE_SECONDS

    def _fill(self, message: v3.StreamedRequests, now: float) -> None:
        size = 0
        while self._queued:
            tag, request = next(iter(self._queued.items()))
            size += len(request.attempt.request)
            if size > _MESSAGE_BYTES and message.requests:
                return
            del self._queued[tag]
            if now >= request.due:
                request.finish(UNSENT)
            else:
                request.due = request.deadline
                self._sent[tag] = request
                _append(message, tag, request, now)
                if self._silence_counted_at is None:
                    self._silence_counted_at = now

    def _judge_silence(self, now: float) -> None:
        if self._silence_counted_at is None or now < self._silence_counted_at:
            return
        self._silence += min(now - self._silence_counted_at, _TICK_GAP_SECONDS_MAX)
        self._silence_counted_at = now
        if not self.is_open:
            if self._silence >= _OPENING_SECONDS:
                self.fail()
        elif self._silence >= _RETIRE_SECONDS:
            self.retire()

    def _expire(self, now: float) -> None:
        self._due = math.inf
        for requests, status in ((self._queued, UNSENT), (self._sent, SILENT)):
            for tag, request in list(requests.items()):
                if now >= request.due:
                    self.abandon(tag)
                    request.finish(status)
                else:
                    self._due = min(self._due, request.due)


def _append(message: v3.StreamedRequests, tag: int, request: _Request, now: float) -> None:
    # The gateway should give up first, since only it can tell that nothing was written.
    timeout_ms = int(min((request.deadline - now) * 900, _TIMEOUT_MS_MAX)) or 1
    add = message.requests.add
    if isinstance(body := request.attempt.streamed, GetRequest):
        add(tag=tag, timeout_ms=timeout_ms, get=body)
    elif body:
        write = add(tag=tag, timeout_ms=timeout_ms, operations=body.operations, request_id=body.request_id)
        if body.HasField("fence"):
            write.fence.CopyFrom(body.fence)


def _outcome(response: v3.StreamedResponse) -> Outcome:
    match response.WhichOneof("result"):
        case "found":
            return response.found.SerializeToString()
        case "written":
            return response.written.SerializeToString()
        case "error":
            return Status.of_streamed(response.error)
        case "too_large":
            return None
    return DISCONNECTED
