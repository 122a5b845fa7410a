"""The stream on which a busy client sends its gets and writes. No I/O; threads may share it.

A message with many requests costs the client and the gateway far less than a call for each. A request is only one
attempt of its call, so whatever happens to the stream, each caller recovers by itself.
"""

import math
import threading
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from evenkeel._budget import too_late_at
from evenkeel._calls import Attempt
from evenkeel._status import DISCONNECTED, SILENT, UNSENT, Status
from evenkeel.v1.records_pb2 import GetRequest
from evenkeel.v3 import records_pb2 as v3

# A gateway that is short of streams may refuse this one.
_OPTIONAL = (("evenkeel-optional-stream", "true"),)
_MESSAGE_BYTES = 512 << 10
# Without a response for so long, a stream ends if it is idle, is still opening, or has let an attempt time out.
_QUIET_SECONDS = 1
# After a failure, the connection gets no new stream for so long. A proxy may pass none.
_PAUSE_SECONDS = 5
# grpcio reports a refusal as empty headers, and its status a moment later. A request that was sent in between would be
# in doubt. So after empty headers, the first message waits this long.
_REFUSAL_SECONDS = 0.1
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
        self.metadata, self._wake = metadata, wake
        # A signal handler may make a call in a thread that holds it.
        self._lock = threading.RLock()
        # By tag. A sent request stays until it has a response or is due, even if its caller has left. So a stream that
        # is stuck is noticed however impatient the callers are.
        self._queued: OrderedDict[int, _Request] = OrderedDict()
        self._sent: dict[int, _Request] = {}
        self._last_tag, self._length, self._heard_at = 0, 0, now
        # No request is due before this.
        self._due = math.inf
        self._sends_from = math.inf
        self.is_over, self.reopen_at = False, -math.inf

    def add(self, attempt: Attempt, waiter: Waiter, now: float) -> int:
        """Returns the tag. The waiter gets an outcome, unless the caller abandons the request."""
        deadline = now + (attempt.timeout or math.inf)
        request = _Request(attempt, waiter, deadline, too_late_at(now, deadline))
        with self._lock:
            tag = self._last_tag = self._last_tag + 1
            if self.is_over:
                request.finish(None)
                return tag
            self._queued[tag], self._due = request, min(self._due, request.due)
            if len(self._queued) == 1:
                self._wake()
            return tag

    def abandon(self, tag: int) -> None:
        with self._lock:
            self._queued.pop(tag, None)

    def opened(self, has_headers: bool, now: float) -> None:
        self._heard_at, self._sends_from = now, now if has_headers else now + _REFUSAL_SECONDS
        self._wake()

    def is_filling(self) -> bool:
        """Whether the queue has grown since the last question or message, and most callers are still to return."""
        before, self._length = self._length, len(self._queued)
        return before < self._length < len(self._sent)

    def take(self, now: float) -> bytes:
        """The next message, or nothing. Its requests are in doubt from now on."""
        message, size, self._length = v3.StreamedRequests(), 0, 0
        add = message.requests.add
        with self._lock:
            while self._queued and size < _MESSAGE_BYTES and now >= self._sends_from:
                tag, request = self._queued.popitem(last=False)
                if now >= request.due:
                    request.finish(UNSENT)
                    continue
                self._sent[tag], request.due = request, request.deadline
                size += len(request.attempt.request)
                # The gateway should give up first, since only it can tell that nothing was written.
                timeout_ms = int(min((request.deadline - now) * 900, _TIMEOUT_MS_MAX)) or 1
                if isinstance(body := request.attempt.streamed, GetRequest):
                    add(tag=tag, timeout_ms=timeout_ms, get=body)
                elif body:
                    write = add(tag=tag, timeout_ms=timeout_ms, operations=body.operations, request_id=body.request_id)
                    if body.HasField("fence"):
                        write.fence.CopyFrom(body.fence)
        return message.SerializeToString()

    def received(self, encoded: bytes, now: float) -> None:
        responses = v3.StreamedResponses.FromString(encoded).responses
        with self._lock:
            self._heard_at = now
            for response in responses:
                if request := self._sent.pop(response.tag, None):
                    request.finish(_outcome(response))

    def tick(self, now: float) -> None:
        """Ends what is due. One regular tick costs less than a timer for each request."""
        with self._lock:
            is_quiet, is_opening = now >= self._heard_at + _QUIET_SECONDS, self._sends_from == math.inf
            if is_opening and (is_quiet or now >= self._due):
                self.end(now)
            elif is_quiet and not self._queued and not self._sent:
                self.end(now, pause=0)
            elif now >= self._due and self._expire(now) and is_quiet:
                self.end(now)
            elif self._queued:
                self._wake()

    def end(self, now: float, pause: float = _PAUSE_SECONDS) -> None:
        """Whatever has ended the stream says nothing about the requests that were sent."""
        with self._lock:
            if not self.is_over:
                self.reopen_at, self.is_over = now + pause, True
            for requests, outcome in ((self._queued, None), (self._sent, DISCONNECTED)):
                for tag in list(requests):
                    requests.pop(tag).finish(outcome)
            self._wake()

    def _expire(self, now: float) -> bool:
        """Returns whether a sent request has timed out. A queued one may only have met flow control."""
        self._due, sent_before = math.inf, len(self._sent)
        for requests, status in ((self._queued, UNSENT), (self._sent, SILENT)):
            for tag, request in list(requests.items()):
                if now >= request.due:
                    requests.pop(tag).finish(status)
                else:
                    self._due = min(self._due, request.due)
        return len(self._sent) < sent_before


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
