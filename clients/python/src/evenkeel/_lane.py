"""A queue of gets and writes, and which stream takes them. No I/O and no clock; threads need a lock around it.

A request is sent again only if its stream has ended, or is silent while another one has messages.
"""

from dataclasses import replace
from typing import Protocol

from evenkeel._calls import Purpose, backoff
from evenkeel._gateway_choice import GatewayChoice, review_interval
from evenkeel._request_stream import CHECK_TAG, Request, RequestQueue, RequestStream
from evenkeel._status import SILENT, UNANSWERED, UNSENT, Status
from evenkeel.v3 import records_pb2 as v3

TICK_MS = 50
# A stream is silent once it has owed a message for this long, plus two round trips. A gateway sends one every 100 ms.
_SILENCE_MS_MIN = 300
# A silent stream is given up this long after another has had a message. After a stall, both have one at about the
# same time.
_OVERTAKEN_MS_MAX = 200
# Once single calls have had no response for this long, plus a round trip, the stream checks the gateway for them.
_CHECK_AFTER_MS = 100
# A stream without requests is closed once it has been silent for this long.
_USELESS_SILENCE_MS_MAX = 5000
# While streams do not open, the time between two of them doubles up to this.
_OPENING_INTERVAL_MS_MAX = 4000
# The pause between streams that fail stops growing at that of a call with so many failures.
_FAILURES_MAX = 4


class Effects(Protocol):
    """The I/O that a lane asks for. None of it may block."""

    def open(self, lane: Lane, stream: RequestStream, on_new_connection: bool) -> None:
        """Sets the stream's `identity` and `wake`, and begins its call, which reports to `received` and `ended`."""

    def adopt(self, stream: RequestStream) -> None:
        """Gives the connection of a stream that has opened to later calls to its gateway."""

    def cancel(self, stream: RequestStream) -> None: ...

    def declare_silent(self, stream: RequestStream) -> None:
        """Ends the single calls that wait for the gateway of a stream that was given up."""


class Lane:
    """Its calls have been turned away by `offset` gateways, so its home is so many after the client's current one."""

    def __init__(
        self, effects: Effects, choice: GatewayChoice, attempt_timeout: float, offset: int, purpose: Purpose
    ) -> None:
        self._effects = effects
        self._choice = choice
        self._silence_ms_max = attempt_timeout * 1000
        self._offset = offset
        self.purpose = purpose

        self.queue = RequestQueue()
        # All that have not ended, oldest first. Only `current` takes new requests.
        self.streams: list[RequestStream] = []
        self.current: RequestStream | None = None
        # Whether an isolated gateway has refused a stream since the last one began.
        self._has_met_isolation = False
        # The newest credentials that it has seen.
        self.identity: object = None
        self._round_trip_ms = 0.0
        # The streams in a row that were given up with requests. Each doubles the bound on silence, so that a wrong
        # verdict cannot repeat for ever.
        self._losses = 0

        # The gateway after which the next stream goes, or `None` for the lane's home.
        self._passed: int | None = None
        # The time until another stream may begin. It shrinks by ticks.
        self._pause_ms = 0.0
        # The streams that have failed since one has lasted.
        self._failures = 0
        # Why a stream did not open, and where, unless one has opened since.
        self._last: tuple[Status, int] | None = None

        # The single calls that wait, and for how long neither they nor a stream have had a response.
        self._singles = 0
        self._unheard_ms = 0

    def enqueue(self, request: Request, now: float) -> None:
        self.queue.push(request)
        if self.current and self.current.identity != self.identity:
            self.current = None
        if self.current:
            self.current.notify()
        self._open_if_due(now)
        if self._is_isolated() and request.is_stale and not request.is_done:
            self.queue.remove(request)
            request.finish(None)

    def abandon(self, request: Request, now: float) -> None:
        """Ends a request whose caller has given up, and withdraws it if a gateway has it."""
        if request.is_done:
            return
        self.queue.remove(request)
        if stream := request.stream:
            stream.ask(request.tag, now)
            stream.waiting.pop(request.tag, None)
            request.finish(UNANSWERED, stream.gateway)
        elif not self.current and self._last:
            request.finish(*self._last)
        elif not self.current or self._is_silent(self.current):
            request.finish(replace(SILENT, is_unsent=True))
        else:
            request.finish(UNSENT)

    def begin_single(self) -> None:
        """From now on it watches for silence on behalf of a single call."""
        self._singles += 1

    def end_single(self, seconds: float, has_succeeded: bool) -> None:
        self._singles -= 1
        if has_succeeded:
            self._unheard_ms = 0
            # On a slow link, the gateway's messages wait behind the next page for about as long.
            self._round_trip_ms = seconds * 1000

    def take(self, stream: RequestStream, now: float) -> v3.StreamedRequests | None:
        """A stream's next message."""
        if stream is self.current and not self._is_silent(stream):
            return stream.take(self.queue, now)
        message = stream.take(None, now)
        if message and not self.current and stream.identity == self.identity and self.streams[:1] == [stream]:
            stream.add_early_gets(self.queue, message, now)
        return message

    def has_work_for(self, stream: RequestStream) -> bool:
        return bool(stream.waiting or (self.queue.requests and (stream is self.current or not stream.is_open)))

    def relies_on(self, stream: RequestStream) -> bool:
        """Whether it has requests for a stream that shows progress."""
        return stream.is_open and self.has_work_for(stream) and not self._is_silent(stream)

    def received(self, stream: RequestStream, message: v3.StreamedResponses, now: float) -> None:
        if stream.is_closed:
            return
        for other in self.streams:
            if other is not stream and self._awaits_proof(other):
                other.overtaken_at_ms = other.silence_ms
        stream.claim_early_gets(self.queue)
        was_open = stream.is_open
        waiting = len(stream.waiting)
        if round_trip := stream.receive(message, now):
            self._round_trip_ms = round_trip * 1000
        if len(stream.waiting) < waiting:
            self._losses = 0
        self._unheard_ms = 0
        if not was_open and stream.identity == self.identity:
            self._make_current(stream, now)
        if stream is not self.current:
            return
        if self._passed is not None and not self._needs_stream(now):
            # Those that are still opening are needless, unless they are about to show that their gateway is silent.
            for other in [one for one in self.streams if not one.is_open and one.overtaken_at_ms is None]:
                self._close(other)
            self._passed = None
            self._pause_ms = 0
        if self.queue.requests:
            stream.notify()

    def ended(self, stream: RequestStream, status: Status, now: float, *, is_about_tls: bool = False) -> None:
        """Takes the end of a stream by its gateway or by the network."""
        if stream.is_closed:
            return
        # A proxy ends streams that are idle, which says nothing against their gateway.
        was_wanted = not self._is_idle() and (stream is self.current or not stream.is_open)
        self._close(stream)
        # The refusal of earlier credentials says nothing about those of the calls that wait now.
        is_refusal = not stream.is_open and stream.identity == self.identity
        self._has_met_isolation |= is_refusal and status.reason == "NO_LEADER"
        has_ended_calls = False
        if is_refusal and not self.current:
            refusal = replace(status, is_unsent=True), stream.gateway
            # A dead gateway says less than one that has refused.
            if not self._last or status.reason or not self._last[0].reason:
                self._last = refusal
            if is_about_tls or not status.may_pass:
                has_ended_calls = bool(self.queue.requests)
                self.queue.finish(*refusal)
            elif self._is_isolated():
                self.queue.finish(None, only_stale=True)
        if was_wanted:
            if self._passed is None:
                self._passed = stream.gateway
            self._failures += 1
            self._pause_ms = 0
            # A pause spaces the attempts of calls that still wait. A new call should learn of a refusal at once.
            if self._failures > len(self._choice.order) and not has_ended_calls:
                self._pause_ms = max(backoff(min(self._failures, _FAILURES_MAX)), status.retry_after or 0) * 1000
        self._open_if_due(now)

    def interrupted(self, stream: RequestStream, now: float) -> None:
        """Takes the end of a stream by this process, as before a fork. That is no reason to leave its gateway."""
        if not stream.is_closed:
            self._close(stream)
            if not self.streams:
                self._passed = None
                self._pause_ms = 0
            self._open_if_due(now)

    def replace(self, stream: RequestStream, now: float) -> None:
        """Opens the successor of a stream at once. Behind a proxy, that may lead to another gateway."""
        stream.replace_at = now
        self._open_if_due(now)

    def give_up(self) -> None:
        """Closes all streams, and leaves all requests to single calls."""
        for stream in self.streams.copy():
            self._close(stream)
        self.queue.finish(None)
        self._passed = None
        self._pause_ms = 0

    def tick(self, now: float) -> bool:
        """Lets `TICK_MS` pass. Returns whether the lane needs further ticks."""
        self._pause_ms = max(self._pause_ms - TICK_MS, 0)
        self._unheard_ms = self._unheard_ms + TICK_MS if self._singles else 0
        for stream in self.streams.copy():
            if stream.owes:
                stream.silence_ms += TICK_MS
            if stream.overtaken_at_ms is not None and stream.silence_ms >= stream.overtaken_at_ms + _OVERTAKEN_MS_MAX:
                self._losses += bool(stream.waiting)
                # First, so that the stream which takes its requests counts as needed.
                self.queue.take_back(stream)
                self._effects.declare_silent(stream)
                self._close(stream)
            elif not stream.waiting and self._is_spent(stream):
                self._close(stream)
        if self.current and not self._is_silent(self.current):
            self._failures = 0
            # A message on this stream shows that the others are silent by themselves.
            if not self.current.owes and (self._needs_check() or any(map(self._awaits_proof, self.streams))):
                self.current.ask(CHECK_TAG, now)
        self._open_if_due(now)
        if not self._is_idle():
            return True
        self._passed = None
        return False

    def _home(self) -> int:
        return self._choice.following(self._choice.current, self._offset) if self._offset else self._choice.current

    def _silence_bound_ms(self) -> float:
        return min((_SILENCE_MS_MIN + 2 * self._round_trip_ms) * (1 << min(self._losses, 4)), self._silence_ms_max)

    def _is_silent(self, stream: RequestStream) -> bool:
        return stream.silence_ms > 0 and stream.silence_ms >= self._silence_bound_ms()

    def _awaits_proof(self, stream: RequestStream) -> bool:
        return stream.overtaken_at_ms is None and self._is_silent(stream)

    def _is_isolated(self) -> bool:
        """Whether the last stream was refused by a gateway that serves only stale reads, as single calls."""
        return not self.current and self._last is not None and self._last[0].reason == "NO_LEADER"

    def _is_idle(self) -> bool:
        """Whether it waits for nothing. Its current stream stays open, so the next request leaves at once."""
        if self.queue.requests or self._singles or self._pause_ms:
            return False
        return all(stream is self.current and not stream.owes for stream in self.streams)

    def _is_spent(self, stream: RequestStream) -> bool:
        """Whether a stream without requests is of no further use."""
        if stream.owes:
            # The oldest has the connection on which single calls wait, so it stays until it is overtaken.
            is_awaited = self._singles > 0 and stream is self.streams[0]
            return not is_awaited and stream.silence_ms >= self._silence_bound_ms() + _USELESS_SILENCE_MS_MAX
        return stream is not self.current

    def _needs_check(self) -> bool:
        return self._singles > 0 and self._unheard_ms >= _CHECK_AFTER_MS + self._round_trip_ms

    def _needs_stream(self, now: float) -> bool:
        """Whether the current stream is outdated, or there is work that it cannot do."""
        if self.current and not self._is_silent(self.current):
            return now >= self.current.replace_at or self.current.home != self._home()
        if self.queue.requests or self._needs_check():
            return True
        return any(stream.waiting and self._is_silent(stream) for stream in self.streams)

    def _open_if_due(self, now: float) -> None:
        """Begins another stream if one is needed, and those that are opening have had their time."""
        if self._pause_ms or not self._needs_stream(now):
            return
        gateway = self._home()
        if self._passed is not None:
            gateway = self._choice.following(self._passed)
        elif self.current and self._is_silent(self.current):
            gateway = self._choice.following(self.current.gateway)
        # An isolated gateway shows no progress although it lives. Its connection looks for a better one, at its own pace.
        has_silent = not self._has_met_isolation and any(map(self._is_silent, self.streams))
        self._has_met_isolation = False
        # A proxy may send the new stream to the silent machine again.
        interval_ms = self._silence_bound_ms() / (4 if has_silent else 1)
        opening = sum(not stream.is_open for stream in self.streams)
        self._pause_ms = min(interval_ms * (1 << min(opening // 2, 6)), _OPENING_INTERVAL_MS_MAX)
        self._passed = gateway
        stream = RequestStream(gateway, now)
        self.streams.append(stream)
        # Behind a proxy, the usual connection reaches another machine without a handshake.
        # Behind a TCP balancer, only a new one does.
        self._effects.open(self, stream, has_silent and opening % 4 == 1)
        self.identity = stream.identity

    def _make_current(self, stream: RequestStream, now: float) -> None:
        self._effects.adopt(stream)
        if not self._offset:
            self._choice.current = stream.gateway
        stream.home = self._home()
        stream.replace_at = now + review_interval()
        self.current = stream
        self._last = None

    def _close(self, stream: RequestStream) -> None:
        """Its requests go to the front of the queue."""
        self.streams.remove(stream)
        stream.is_closed = True
        stream.notify()
        self._effects.cancel(stream)
        self.queue.take_back(stream)
        if stream is self.current:
            self.current = None
        if self.current and self.queue.requests:
            self.current.notify()
