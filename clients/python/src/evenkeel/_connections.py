"""A client's connections, and when it replaces one.

The blocking and the asyncio client share these coroutines. The first runs each in a thread, where `await` blocks.
"""

import math
import threading
import weakref
from abc import ABC, abstractmethod
from collections.abc import Coroutine, Iterator
from typing import Any

from evenkeel._calls import BYTES_PER_SECOND_MIN, LARGE_BYTES, RECONNECTS, Attempt, Calls, Lane, Route, now
from evenkeel._gateway_choice import Reviews
from evenkeel._process import this_process
from evenkeel._settings import Settings
from evenkeel._shared_stream import Outcome, SharedStream
from evenkeel._status import SILENT, UNSENT, Code, Status
from evenkeel._stream_choice import StreamChoice
from evenkeel._streams import Feed

_CHECK = "/grpc.health.v1.Health/Check"
_CHECK_SECONDS = 2
# Its responses, encoded.
_SERVING = b"\x08\x01"
_NOT_SERVING = b"\x08\x02"
# In a search, a connection counts as silent if it leaves two such short checks unanswered, while a new one works.
_SILENCE_SECONDS = 0.4
# Failed calls start at most one search in this time.
_SEARCH_INTERVAL_SECONDS = 1
# A response is overdue once it has taken this much longer than the last one.
_OVERDUE_SECONDS = 0.2
_TICK_SECONDS = 0.02
# How often to look whether a connection that was replaced has finished its work.
_DRAIN_POLL_SECONDS = 0.5
# A name may have several addresses, of which the first leads to the same gateway again.
_SHUFFLE = ("grpc.service_config", '{"loadBalancingConfig": [{"pick_first": {"shuffleAddressList": true}}]}')


class Connection(ABC):
    # `grpc` or `grpc.aio`.
    _api: Any

    def __init__(self, settings: Settings, route: Route, *options: tuple[str, str]) -> None:
        self.route = route
        self.pem = settings.pem
        address = settings.addresses[route.gateway]
        all_options = [*settings.options, *options]
        if credentials := settings.credentials():
            self.channel = self._api.secure_channel(address, credentials, all_options)
        else:
            self.channel = self._api.insecure_channel(address, all_options)
        self.is_closed = False
        self.is_silent = False
        # What is in flight, and whether it will end soon by itself.
        self.uses: dict[Any, bool] = {}
        # The attempts of calls that have chosen it, even if they have not reached grpcio yet.
        self.attempts: set[Attempt] = set()
        # The attempts of watches, until their streams end.
        self.watches: set[Attempt] = set()
        # The attempts that end early if the gateway is silent, and when each was sent.
        self.watched: dict[Attempt, float] = {}
        # When the gateway was last known to be there. It only grows.
        self.heard_at = -math.inf
        self.searched_at = -math.inf
        self.overdue_after = _OVERDUE_SECONDS + 0.1
        self.shared = StreamChoice()
        self.watching = threading.Lock()
        self.searching = threading.Lock()

    @abstractmethod
    async def send(self, attempt: Attempt) -> bytes | Status: ...

    @abstractmethod
    async def close(self) -> None:
        """Ends what is in flight."""

    def begin(self, attempt: Attempt) -> float:
        """Returns the time."""
        sent = now()
        self.attempts.add(attempt)
        if attempt.is_watched:
            self.watched[attempt] = sent
        self._postpone_probe(attempt.request)
        return sent

    def finish(self, attempt: Attempt) -> None:
        self.attempts.discard(attempt)
        self.watched.pop(attempt, None)

    def open_watches(self) -> int:
        return sum(attempt.is_answered for attempt in self.watches.copy())

    def received(self, stream: SharedStream, message: bytes) -> None:
        self.hear(now())
        if stream.received(message, now()):
            self.shared.end_silence()

    def messages(self, stream: SharedStream) -> Iterator[bytes]:
        """What is waiting to be sent."""
        while message := stream.take(now()):
            self._postpone_probe(message)
            yield message

    def _postpone_probe(self, request: bytes) -> None:
        """On a slow link, a check would queue behind a large request."""
        if len(request) > LARGE_BYTES:
            self.hear(now() + len(request) / BYTES_PER_SECOND_MIN)

    def hear(self, at: float) -> None:
        self.heard_at = max(self.heard_at, at)

    async def check(self, seconds: float = _CHECK_SECONDS) -> bytes | None:
        result = await self.send(Attempt(self.route.gateway, _CHECK, b"", seconds, RECONNECTS, None))
        if isinstance(result, Status):
            # A proxy may pass on only Evenkeel's own services.
            return _SERVING if result.code == Code.UNIMPLEMENTED else None
        return result

    async def is_usable(self) -> bool:
        """Whether its gateway is neither isolated nor silent. On a slow link, a check waits behind the requests."""
        asked_at = now()
        health = await self.check(_SILENCE_SECONDS)
        return health == _SERVING if health else self.heard_at > asked_at - _SILENCE_SECONDS

    async def ping(self) -> None:
        """However the check ends, it ends the probe. So a stall costs one new connection for each timeout."""
        await self.check()
        self.hear(now())


class Connections[C: Connection](ABC):
    """Those of one client in one process, or in one event loop."""

    _kind: type[C]

    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        self.process = this_process()
        self._by_route: dict[Route, C] = {}
        self._all: weakref.WeakSet[C] = weakref.WeakSet()
        self._gets_and_writes: set[Attempt] = set()
        self._reviews = Reviews(calls.choice, now())
        self._is_closed = False

    @abstractmethod
    def _start(self, work: Coroutine[None, None, None]) -> object:
        """Runs it in the background."""

    @abstractmethod
    async def _sleep(self, seconds: float) -> None: ...

    @abstractmethod
    def _open_shared(self, connection: C, attempt: Attempt) -> SharedStream | None:
        """Starts its sender, its receiver and `_tick`. Returns `None` if this process cannot run them."""

    def begin(self, attempt: Attempt) -> tuple[C, float]:
        """Returns the connection for the attempt of a call, and the time. `finish` must follow."""
        with self.process.entry:
            connection = self.to(attempt.route)
            if gateways := self._reviews.take_due(now()):
                self._start(self._review(gateways))
            if attempt.is_get_or_write:
                self._gets_and_writes.add(attempt)
            return connection, connection.begin(attempt)

    def finish(self, connection: C, attempt: Attempt) -> None:
        self._gets_and_writes.discard(attempt)
        connection.finish(attempt)

    def shared(self, connection: C, attempt: Attempt) -> SharedStream | None:
        """The stream for an attempt, or `None` for a single call."""
        if not attempt.streamed:
            return None
        with self.process.entry:
            if connection.is_closed:
                return None
            in_flight = len(self._gets_and_writes)
            return connection.shared.choose(attempt, in_flight, now(), lambda: self._open_shared(connection, attempt))

    def to(self, route: Route) -> C:
        """A new connection does no I/O until it is used."""
        with self.process.entry:
            known = self._by_route.get(route)
            if not known or known.is_closed or known.pem != self._calls.settings.pem:
                self._adopt(self._connect(route))
            return self._by_route[route]

    async def close(self) -> None:
        with self.process.entry:
            self._is_closed = True
            connections = list(self._all)
        for connection in connections:
            await connection.close()

    def ended(self, connection: C, result: bytes | Status, sent: float | None = None) -> bytes | Status:
        """Learns from a result, and returns what it means. Streams and long polls give no time."""
        if not isinstance(result, Status):
            connection.hear(now())
            if sent is not None:
                connection.overdue_after = _OVERDUE_SECONDS + now() - sent
            return result
        if result.reason:
            connection.hear(now())
        elif connection.is_silent:
            return SILENT
        if result.may_pass:
            self.search(connection)
        return result

    def ended_shared(self, connection: C, outcome: Outcome, sent: float) -> Outcome:
        if outcome is None or outcome is UNSENT:
            # A single call would wait for the silent gateway once more.
            return UNSENT if connection.is_silent else outcome
        return self.ended(connection, outcome, sent)

    def ended_watch(self, connection: C, feed: Feed[Any], result: bytes | Status) -> bytes | Status:
        if isinstance(result, Status) and feed.note_starvation(result, connection.open_watches()):
            # A search's checks would get no stream either, and it would close the connection under the other watches.
            return result
        return self.ended(connection, result)

    def watch(self, connection: C) -> None:
        """Probes the connection whenever a watched attempt is overdue, until there are none."""
        if connection.watched and not connection.watching.locked():
            self._start(self._watch(connection))

    def search(self, connection: C) -> None:
        """Starts a search if one is due."""
        if not connection.is_closed and now() >= connection.searched_at + _SEARCH_INTERVAL_SECONDS:
            connection.searched_at = now()
            self._start(self._search(connection))

    def _connect(self, route: Route, *options: tuple[str, str]) -> C:
        with self.process.entry, self.process.opening_channel():
            connection = self._kind(self._calls.settings, route, *options)
            self._all.add(connection)
            return connection

    @property
    def _is_active(self) -> bool:
        """Whether background work should go on. Under gevent, it lives on in a forked child."""
        return not self._is_closed and self.process is this_process()

    def _adopt(self, new: C) -> None:
        """Gives later attempts to a new connection. The one that it replaces finishes what it has."""
        with self.process.entry:
            old = self._by_route.get(new.route)
            self._by_route[new.route] = new
            if old and not old.is_closed:
                self._start(self._drain(old))

    async def _drain(self, old: C) -> None:
        while self._is_active and not old.is_closed and (old.attempts or old.uses):
            await self._sleep(_DRAIN_POLL_SECONDS)
        if self._is_active:
            await old.close()

    async def _review(self, gateways: list[int]) -> None:
        """Moves to the first of these gateways that serves this client on a new connection."""
        for gateway in gateways:
            if not self._is_active:
                return
            new = self._connect(Route(gateway), _SHUFFLE)
            is_adopted = False
            try:
                if await new.check() == _SERVING and not await self._refuses_credentials(new) and self._is_active:
                    self._adopt(new)
                    is_adopted = True
                    self._reviews.passed(gateway)
                    return
            finally:
                if not is_adopted:
                    await new.close()

    async def _refuses_credentials(self, connection: C) -> bool:
        """Reads the topology, which any valid credentials may. A health check needs none."""
        attempt = self._calls.attempt(connection.route.gateway, "v1.Cluster/Topology", b"", _CHECK_SECONDS)
        result = await connection.send(attempt)
        return isinstance(result, Status) and result.code == Code.UNAUTHENTICATED

    async def _leave(self, old: C) -> None:
        """Ends what is in flight at a gateway that is isolated or silent, so that it is retried at once.

        The watches' connection probably leads to the same machine, and a watch would take long to find that out.
        """
        await old.close()
        if old.route.lane != Lane.WATCHES and (watches := self._by_route.get(Route(old.route.gateway, Lane.WATCHES))):
            await watches.close()

    async def _tick(self, connection: C, stream: SharedStream, call: Any) -> None:
        try:
            while not stream.is_over:
                # If the process stalls, the responses that have arrived meanwhile get a tick's time to be read.
                earlier = now()
                await self._sleep(_TICK_SECONDS)
                stream.tick(earlier)
                self.watch(connection)
        finally:
            call.cancel()

    async def _watch(self, connection: C) -> None:
        while not connection.is_closed and connection.watched and connection.watching.acquire(blocking=False):
            try:
                since = max(min(connection.watched.copy().values(), default=now()), connection.heard_at)
                left = since + connection.overdue_after - now()
                await (self._sleep(left) if left > 0 else self._probe(connection))
            finally:
                connection.watching.release()

    async def _probe(self, old: C) -> None:
        """Closes a connection that leaves a check unanswered, while a new one to the next address works.

        A gateway that is slow answers the check. If the client or its network has stalled, both answer together.
        """
        heard_at = old.heard_at
        pause = old.overdue_after

        async def stays_silent() -> bool:
            await self._sleep(pause)
            return old.heard_at == heard_at and not old.is_closed

        self._start(old.ping())
        if not await stays_silent():
            return
        new = self._connect(Route(self._calls.choice.following(old.route.gateway), old.route.lane), _SHUFFLE)
        try:
            if await new.check() == _SERVING and await stays_silent():
                old.is_silent = True
                self._adopt(new)
                await self._leave(old)
                return
        finally:
            if not old.is_silent:
                await new.close()
        while await stays_silent():
            pass

    async def _search(self, old: C) -> None:
        """Looks for another gateway behind the same address, for as long as this one is isolated.

        The old connection stays until a new one leads to a gateway that serves: without a majority, a load balancer
        may accept no new connections, and stale reads need the old one.
        """
        if not old.searching.acquire(blocking=False):
            return
        try:
            backoff = self._calls.search_backoffs[old.route.gateway]
            while (health := await old.check(_SILENCE_SECONDS)) != _SERVING and not old.is_closed:
                may_connect = health != _NOT_SERVING or backoff.take_due(now())
                if may_connect and await self._replace(old):
                    backoff.reset()
                    return
                if (health or await old.check()) != _NOT_SERVING:
                    return
                await self._sleep(backoff.seconds_left(now()))
        finally:
            old.searching.release()

    async def _replace(self, old: C) -> bool:
        new = self._connect(old.route, _SHUFFLE)
        is_adopted = False
        try:
            if await new.check() != _SERVING or await old.is_usable() or old.is_closed:
                return False
            self._adopt(new)
            is_adopted = True
            return True
        finally:
            await (self._leave(old) if is_adopted else new.close())
