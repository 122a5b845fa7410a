"""A client's connections, and when it replaces one.

The blocking and the asyncio client share these coroutines. The first runs each in a thread, where `await` blocks.
"""

import math
import threading
import weakref
from abc import ABC, abstractmethod
from collections.abc import Coroutine
from typing import Any

from evenkeel._calls import RECONNECTS, Attempt, Calls, Purpose, Route, now
from evenkeel._gateway_choice import Reviews
from evenkeel._process import IsBrief, this_process
from evenkeel._settings import Settings
from evenkeel._status import SILENT, Code, Status
from evenkeel._streams import Feed

_CHECK = "/grpc.health.v1.Health/Check"
_CHECK_SECONDS = 2
# Its responses, encoded.
_SERVING = b"\x08\x01"
_NOT_SERVING = b"\x08\x02"
# Failed calls start at most one search in this time.
_SEARCH_INTERVAL_SECONDS = 1
# A shorter timeout says nothing about a connection.
_UNHEARD_SECONDS_MIN = 1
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
        # What is in flight.
        self.uses: dict[Any, IsBrief] = {}
        # The attempts of single calls that have chosen it, even if they have not reached grpcio yet.
        self.attempts: set[Attempt] = set()
        # The attempts of watches, until their streams end.
        self.watches: set[Attempt] = set()
        # When the gateway last responded to a single call or a watch.
        self.heard_at = -math.inf
        self.searched_at = -math.inf
        self.searching = threading.Lock()

    @abstractmethod
    async def send(self, attempt: Attempt) -> bytes | Status: ...

    @abstractmethod
    async def close(self) -> None:
        """Ends what is in flight."""

    def finish(self, attempt: Attempt) -> None:
        self.attempts.discard(attempt)

    def open_watches(self) -> int:
        return sum(attempt.is_answered for attempt in self.watches.copy())

    async def check(self) -> bytes | None:
        result = await self.send(Attempt(self.route.gateway, _CHECK, b"", _CHECK_SECONDS, RECONNECTS, None))
        if isinstance(result, Status):
            # A proxy may pass on only Evenkeel's own services.
            return _SERVING if result.code == Code.UNIMPLEMENTED else None
        return result


class Connections[C: Connection](ABC):
    """Those of one client in one process, or in one event loop."""

    _kind: type[C]

    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        self.process = this_process()
        self._by_route: dict[Route, C] = {}
        # Guards that alone. A stream's receiver must not wait for `entry`, since a fork may be waiting for it.
        self._routes_lock = threading.RLock()
        self._all: weakref.WeakSet[C] = weakref.WeakSet()
        self._reviews = Reviews(calls.choice, now())
        self._is_closed = False

    @abstractmethod
    def start(self, work: Coroutine[None, None, None]) -> object:
        """Runs it in the background. The result is false if this process cannot."""

    @abstractmethod
    async def sleep(self, seconds: float) -> None: ...

    @property
    def is_active(self) -> bool:
        """Whether background work should go on. Under gevent, it lives on in a forked child."""
        return not self._is_closed and self.process is this_process()

    def admit(self) -> None:
        """Precedes each attempt of a call. It waits for a fork, which waits for the calls in flight."""
        with self.process.entry:
            if gateways := self._reviews.take_due(now()):
                self.start(self._review(gateways))

    def begin(self, attempt: Attempt) -> C:
        """Returns the connection for a single call, whose `finish` must follow."""
        with self.process.entry:
            connection = self.to(attempt.route)
            connection.attempts.add(attempt)
            return connection

    def to(self, route: Route) -> C:
        """A new connection does no I/O until it is used."""
        with self.process.entry:
            known = self._by_route.get(route)
            if not known or known.is_closed or known.pem != self._calls.settings.pem:
                known = self._connect(route)
                self.adopt(known)
            return known

    def connect_anew(self, route: Route) -> C:
        """Nothing else uses the connection unless it is adopted."""
        return self._connect(route, _SHUFFLE)

    def adopt(self, new: C) -> None:
        """Gives later attempts to a new connection. The one that it replaces finishes what it has."""
        with self._routes_lock:
            if old := self._by_route.get(new.route):
                self._forget(old)
            self._by_route[new.route] = new

    async def close(self) -> None:
        with self.process.entry:
            self._is_closed = True
            connections = list(self._all)
        for connection in connections:
            await connection.close()

    def ended(self, connection: C, result: bytes | Status) -> bytes | Status:
        """Learns from a result, and returns what it means."""
        if not isinstance(result, Status):
            connection.heard_at = now()
            return result
        if result.reason:
            connection.heard_at = now()
        elif connection.is_silent:
            return SILENT
        if result.may_pass:
            self.search(connection)
        return result

    def ended_watch(self, connection: C, feed: Feed[Any], result: bytes | Status) -> bytes | Status:
        if isinstance(result, Status) and feed.has_timed_out(result):
            if feed.note_starvation(connection.open_watches()):
                # A search's checks would get no stream either.
                return result
            self.timed_out(connection, feed.waits_since)
        return self.ended(connection, result)

    def timed_out(self, connection: C, since: float) -> None:
        """Replaces a connection that has had no response since then. After an outage, TCP may be slow to send again."""
        if connection.heard_at < since <= now() - _UNHEARD_SECONDS_MIN:
            self._forget(connection)

    def declare_silent(self, connection: C, *, may_close: bool) -> None:
        """Replaces a connection whose shared stream was given up, and ends the calls that wait for that.

        The other connections to its address probably lead to the same machine, and would take long to find that out.
        """
        self._leave(connection, may_close)
        for purpose in (Purpose.WATCHES, Purpose.RENEWALS):
            if other := self._by_route.get(Route(connection.route.gateway, purpose)):
                self._leave(other, may_close=True)

    def search(self, connection: C) -> None:
        """Starts a search if one is due."""
        if not connection.is_closed and now() >= connection.searched_at + _SEARCH_INTERVAL_SECONDS:
            connection.searched_at = now()
            self.start(self._search(connection))

    def _connect(self, route: Route, *options: tuple[str, str]) -> C:
        with self.process.entry, self.process.opening_channel():
            connection = self._kind(self._calls.settings, route, *options)
            self._all.add(connection)
            return connection

    def _forget(self, old: C) -> None:
        with self._routes_lock:
            if self._by_route.get(old.route) is old:
                del self._by_route[old.route]
                if not old.is_closed:
                    self.start(self._drain(old))

    def _leave(self, old: C, may_close: bool) -> None:
        """Only closing its channel ends a blocking call. So all calls stay if one of them must not end early."""
        self._forget(old)
        if may_close and all(attempt.is_watched or attempt.is_long_poll for attempt in old.attempts.copy()):
            old.is_silent = True
            self.start(old.close())

    async def _drain(self, old: C) -> None:
        # An attempt may have chosen it just now.
        await self.sleep(_DRAIN_POLL_SECONDS)
        while self.is_active and not old.is_closed and (old.attempts or old.uses):
            await self.sleep(_DRAIN_POLL_SECONDS)
        if self.is_active:
            await old.close()

    async def _review(self, gateways: list[int]) -> None:
        """Moves to the first of these gateways that serves this client on a new connection."""
        for gateway in gateways:
            if not self.is_active:
                return
            new = self.connect_anew(Route(gateway))
            is_adopted = False
            try:
                if await new.check() == _SERVING and not await self._refuses_credentials(new) and self.is_active:
                    self.adopt(new)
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

    async def _search(self, old: C) -> None:
        """Looks for another gateway behind the same address, for as long as this one is isolated.

        The old connection stays until a new one leads to a gateway that serves: without a majority, a load balancer
        may accept no new connections, and stale reads need the old one.
        """
        if not old.searching.acquire(blocking=False):
            return
        try:
            backoff = self._calls.search_backoffs[old.route.gateway]
            while self._by_route.get(old.route) is old and await old.check() == _NOT_SERVING:
                if backoff.take_due(now()) and await self._replace(old):
                    backoff.reset()
                    return
                await self.sleep(backoff.seconds_left(now()))
        finally:
            old.searching.release()

    async def _replace(self, old: C) -> bool:
        if not self.is_active:
            return False
        new = self.connect_anew(old.route)
        is_adopted = False
        try:
            if await new.check() == _SERVING and self._by_route.get(old.route) is old:
                self.adopt(new)
                is_adopted = True
            return is_adopted
        finally:
            if not is_adopted:
                await new.close()
