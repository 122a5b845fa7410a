"""Runs a client's lanes: their ticks, and the connections of their streams.

The blocking and the asyncio client share this, and add how they send, receive and wait.
"""

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from evenkeel._calls import SMALL_BYTES_MAX, Attempt, Calls, Purpose, now
from evenkeel._connections import Connection, Connections
from evenkeel._lane import TICK_MS, Lane
from evenkeel._request_stream import ENVELOPE_BYTES, Outcome, Request, RequestStream
from evenkeel._status import Code, Status
from evenkeel.v3 import records_pb2 as v3


@dataclass(eq=False)
class Carrier[C: Connection]:
    """What carries one stream of a lane."""

    lane: Lane
    stream: RequestStream
    attempt: Attempt
    # Until its stream has opened, nothing else uses a new connection.
    has_own_connection: bool
    connection: C | None = None
    # grpcio's call.
    call: Any = None


class SharedStreams[C: Connection](ABC):
    """The lanes of one set of connections. It implements their `Effects`."""

    def __init__(self, calls: Calls, connections: Connections[C]) -> None:
        self._calls = calls
        self.connections = connections
        # Guards the fields below, and all lanes. Its holder waits neither for `entry` nor for a lock of grpcio.
        self._lock = threading.RLock()
        self._lanes: dict[tuple[int, bool], Lane] = {}
        self._carriers: dict[RequestStream, Carrier[C]] = {}
        # Those whose calls the next tick cancels.
        self._closed: list[Carrier[C]] = []
        self._is_ticking = False
        self._is_stopped = False

    @abstractmethod
    def _start(self, carrier: Carrier[C]) -> bool:
        """Sets the stream's `wake`, and runs its call in the background. Returns `False` if this process cannot."""

    @abstractmethod
    def _schedule_stop(self) -> None:
        """Has `stop` called in the background, since an idle stream has no ticks. It takes no lock."""

    def _start_ticks(self) -> bool:
        return bool(self.connections.start(self._tick()))

    def enqueue(self, attempt: Attempt, wake: Callable[[], object]) -> tuple[Lane, Request] | None:
        """`finish` must follow, unless this returns `None` for a single call."""
        assert attempt.streamed is not None
        size = len(attempt.request)
        request = Request(attempt.streamed, size + ENVELOPE_BYTES, now(), attempt.deadline, wake)
        with self._lock:
            if not self._keep_ticking():
                return None
            lane = self._lane(attempt.offset, size > SMALL_BYTES_MAX)
            # Not the attempt's, which may be outdated.
            lane.identity = self._calls.settings.identity
            lane.enqueue(request, request.began)
        return lane, request

    def finish(self, attempt: Attempt, lane: Lane, request: Request) -> Outcome:
        """Gives a request up unless it is done, and notes in its attempt what has become of it."""
        if not request.is_done:
            with self._lock:
                lane.abandon(request, now())
        attempt.was_lost = request.was_lost
        if request.gateway is not None:
            attempt.gateway = request.gateway
        if isinstance(request.outcome, Status):
            attempt.is_unsent = request.outcome.is_unsent
            if request.is_answered and request.stream:
                attempt.replace_stream = partial(self._replace, lane, request.stream)
        return request.outcome

    def begin_single(self, attempt: Attempt) -> Lane | None:
        """Returns the lane that watches for silence on behalf of a single call, if any. `end_single` must follow."""
        with self._lock:
            if not attempt.is_watched or not self._keep_ticking():
                return None
            lane = self._lane(0, is_large=False)
            lane.begin_single()
            return lane

    def end_single(self, lane: Lane | None, sent: float, result: bytes | Status | None) -> None:
        if lane:
            with self._lock:
                lane.end_single(now() - sent, isinstance(result, bytes))

    def ended_single(self, connection: C, sent: float, result: bytes | Status, may_stream: bool) -> bytes | Status:
        """Learns from a single call's result, and returns what it means."""
        if isinstance(result, Status) and result.code == Code.DEADLINE_EXCEEDED and not result.reason:
            # A stream looks after the connection that it uses.
            has_streams = may_stream and not self._is_stopped and connection.route.purpose == Purpose.CALLS
            if not has_streams:
                self.connections.timed_out(connection, sent)
        return self.connections.ended(connection, result)

    def stop(self) -> None:
        """Closes the streams. All gets and writes are single calls from now on, also those that wait."""
        with self._lock:
            self._is_stopped = True
            while self._lanes:
                self._lanes.popitem()[1].give_up()
        self._cancel_closed()

    def stop_soon(self) -> None:
        """For the finalizer of a client that nobody has closed, which may run in any thread and take no lock."""
        self._is_stopped = True
        if self._carriers and self.connections.is_active:
            self._schedule_stop()
        elif not self._is_ticking:
            # They refer to this object, which would keep the connections until the next garbage collection.
            self._lanes = {}

    def open(self, lane: Lane, stream: RequestStream, on_new_connection: bool) -> None:
        attempt = self._calls.attempt(stream.gateway, "v3.Requests/Stream", b"", None)
        attempt.purpose = lane.purpose
        stream.identity = attempt.identity
        carrier = self._carriers[stream] = Carrier(lane, stream, attempt, on_new_connection)
        if self._is_stopped or not self._start(carrier):
            lane.give_up()

    def adopt(self, stream: RequestStream) -> None:
        carrier = self._carriers[stream]
        if carrier.has_own_connection and carrier.connection:
            carrier.has_own_connection = False
            self.connections.adopt(carrier.connection)

    def cancel(self, stream: RequestStream) -> None:
        self._closed.append(self._carriers.pop(stream))

    def declare_silent(self, stream: RequestStream) -> None:
        if connection := self._carriers[stream].connection:
            # Behind a proxy, another stream of the connection may lead to a machine that lives.
            sharing = [one for one in self._carriers.values() if one.connection is connection]
            may_close = bool(connection.attempts) and not any(one.lane.relies_on(one.stream) for one in sharing)
            self.connections.declare_silent(connection, may_close=may_close)

    def _connect(self, carrier: Carrier[C]) -> C:
        connect = self.connections.connect_anew if carrier.has_own_connection else self.connections.to
        carrier.connection = connect(carrier.attempt.route)
        return carrier.connection

    def _take(self, carrier: Carrier[C]) -> bytes | None:
        """The next message. After `None`, the stream's `wake` says when to ask again."""
        with self._lock:
            message = carrier.lane.take(carrier.stream, now())
        return None if message is None else message.SerializeToString()

    def _received(self, carrier: Carrier[C], encoded: bytes) -> None:
        message = v3.StreamedResponses.FromString(encoded)
        with self._lock:
            carrier.lane.received(carrier.stream, message, now())

    def _ended(self, carrier: Carrier[C], connection: C, status: Status) -> None:
        with self._lock:
            if carrier.stream.is_closed:
                return
            if connection.is_closed:
                carrier.lane.interrupted(carrier.stream, now())
                return
            carrier.lane.ended(carrier.stream, status, now(), is_about_tls=self._calls.may_be_about_tls(status))
        if status.may_pass and not carrier.has_own_connection:
            self.connections.search(connection)

    def _lane(self, offset: int, is_large: bool) -> Lane:
        if not (lane := self._lanes.get((offset, is_large))):
            purpose = Purpose.LARGE_WRITES if is_large else Purpose.CALLS
            lane = Lane(self, self._calls.choice, self._calls.attempt_timeout, offset, purpose)
            self._lanes[offset, is_large] = lane
        return lane

    def _replace(self, lane: Lane, stream: RequestStream) -> None:
        with self._lock:
            if not stream.is_closed and self._keep_ticking():
                lane.replace(stream, now())

    def _keep_ticking(self) -> bool:
        """Returns whether the lanes work."""
        if self._is_stopped:
            return False
        self._is_ticking = self._is_ticking or self._start_ticks()
        return self._is_ticking

    async def _tick(self) -> None:
        is_ticking = True
        while is_ticking:
            await self.connections.sleep(TICK_MS / 1000)
            if self._is_stopped or not self.connections.is_active:
                self.stop()
                return
            with self._lock:
                is_ticking = self._is_ticking = self._tick_once()
            self._cancel_closed()

    def _tick_once(self) -> bool:
        """Returns whether further ticks are needed."""
        needs = [lane.tick(now()) for lane in self._lanes.values()]
        return any(needs)

    def _cancel_closed(self) -> None:
        with self._lock:
            closed = self._closed
            self._closed = []
        for carrier in closed:
            if carrier.call:
                carrier.call.cancel()
