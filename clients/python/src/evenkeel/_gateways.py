"""Blocking connections to the gateways."""

import threading
import time
from contextlib import closing, suppress
from typing import Any, Generic, cast

import grpc
from typing_extensions import Self

from evenkeel import _search
from evenkeel._calls import Attempt, Calls, Probe, Route, Steps, T, now
from evenkeel._process import FORK_GATE, Holdings, Home, spawn
from evenkeel._settings import Pem
from evenkeel._status import CLOSED, DISCONNECTED, Status
from evenkeel._streams import ENDED, Feed
from evenkeel._tls_problem import accepts_only_tls
from evenkeel._watchdog import Watchdog


class Gateways:
    def __init__(self, calls: Calls) -> None:
        self.calls, self.holdings = calls, Holdings()
        self._channels: dict[tuple[Route, Pem], grpc.Channel] = {}
        # By route: when the last search began and its thread, and the new connection that it is checking.
        self._searches: dict[Route, tuple[float, threading.Thread]] = {}
        self._candidates: dict[Route, grpc.Channel] = {}
        self._searching = threading.Lock()
        self._closed = False

    def close(self) -> None:
        """Releases what the client holds, and then disconnects."""
        self.holdings.release(self.calls.timeout)
        self._closed = True
        self.disconnect()

    def disconnect(self) -> None:
        for channels in (self._candidates, self._channels):
            with suppress(KeyError):
                while True:
                    channels.popitem()[1].close()

    def run(self, steps: Steps[T]) -> T:
        result: bytes | Status | bool | None = None
        with closing(steps):
            while True:
                try:
                    step = steps.send(result)
                except StopIteration as done:
                    return cast("T", done.value)
                if isinstance(step, Attempt):
                    result = self._send(step)
                elif isinstance(step, Probe):
                    result = accepts_only_tls(step.address, step.timeout)
                else:
                    time.sleep(step)

    def _send(self, attempt: Attempt) -> bytes | Status:
        if self._closed:
            return CLOSED
        with FORK_GATE.passage(self):
            try:
                send: grpc.UnaryUnaryMultiCallable[bytes, bytes] = self.channel(attempt.route).unary_unary(attempt.path)
                return send(attempt.request, timeout=attempt.timeout, metadata=attempt.metadata)
            except grpc.RpcError as error:
                return self.failed(attempt.route, error)
            except ValueError:
                return DISCONNECTED

    def channel(self, route: Route) -> grpc.Channel:
        key = (route, self.calls.settings.pem)
        if channel := self._channels.get(key):
            return channel
        for outdated in [known for known in list(self._channels) if known[0] == route and known != key]:
            with suppress(KeyError):
                self._channels.pop(outdated).close()
        channel = self._channels.setdefault(key, self._connect(route))
        # `close` may have come before there was a channel to close.
        if self._closed:
            self.disconnect()
        return channel

    def _connect(self, route: Route, *options: tuple[str, str]) -> grpc.Channel:
        settings = self.calls.settings
        if credentials := settings.credentials():
            return grpc.secure_channel(settings.addresses[route.gateway], credentials, [*settings.options, *options])
        return grpc.insecure_channel(settings.addresses[route.gateway], [*settings.options, *options])

    def failed(self, route: Route, error: grpc.RpcError) -> Status:
        """Starts a search if one is due. The caller is inside the fork gate, so no child inherits a held lock."""
        status, key = Status.of(error), (route, self.calls.settings.pem)
        if status.may_pass and key in self._channels:
            with self._searching:
                last = self._searches.get(route)
                if not last or (now() >= last[0] + _search.INTERVAL_SECONDS and not last[1].is_alive()):
                    # An interpreter that is exiting starts no threads.
                    with suppress(RuntimeError):
                        self._searches[route] = (now(), spawn("search", self._search, key))
        return status

    def _search(self, key: tuple[Route, Pem]) -> None:
        route = key[0]
        for pause in _search.pauses():
            with FORK_GATE.passage(self):
                old = self._channels.get(key)
                if not old or (health := _check(old, _search.SILENCE_SECONDS)) == _search.SERVING:
                    return
                new = self._candidates[route] = self._connect(route, _search.SHUFFLE)
                is_better = _check(new) == _search.SERVING and _check(old, _search.SILENCE_SECONDS) != _search.SERVING
                if self._candidates.pop(route, None) and is_better and self._channels.get(key) is old:
                    self._channels[key] = new
                    old.close()
                    if self._closed:
                        self.disconnect()
                    return
                new.close()
                if (health or _check(old)) != _search.NOT_SERVING:
                    return
            time.sleep(pause)


def _check(channel: grpc.Channel, seconds: float = _search.CHECK_SECONDS) -> bytes | None:
    try:
        check: grpc.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(_search.CHECK)
        return check(b"", timeout=seconds, metadata=_search.HEADERS)
    except (grpc.RpcError, ValueError):
        return None


class Stream(Generic[T]):
    """Iterates over a feed, across gateways. `close` ends it, from any thread."""

    def __init__(self, gateways: Gateways, feed: Feed[T]) -> None:
        self._gateways, self._feed = gateways, feed
        self._call: Any = None
        self._closed = threading.Event()
        self._home, self._watchdog = Home("watch"), Watchdog()

    def close(self) -> None:
        if self._home.is_here:
            self._closed.set()
            if call := self._call:
                call.cancel()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        self._home.check()
        while self._closed.is_set() or not self._feed.pending:
            if self._closed.is_set():
                raise StopIteration
            result = self._receive()
            if not isinstance(result, Status):
                self._feed.received(result)
            elif not self._closed.is_set():
                self._call = None
                self._closed.wait(self._feed.broke(result))
        return self._feed.take()

    def _receive(self) -> bytes | Status:
        if self._gateways._closed:
            return CLOSED
        with FORK_GATE.passage(self._gateways):
            try:
                if self._call is None:
                    attempt = self._feed.open()
                    start: Any = self._gateways.channel(attempt.route).unary_stream(attempt.path)
                    self._call = start(attempt.request, timeout=attempt.timeout, metadata=attempt.metadata)
                    # `close` may have come before there was a call to cancel.
                    if self._closed.is_set():
                        self._call.cancel()
                with self._watchdog.limit(self._feed.expect(), self._call.cancel):
                    return next(self._call, ENDED)
            except grpc.RpcError as error:
                route = Route(self._feed.gateway)
                return Status.of(error) if self._closed.is_set() else self._gateways.failed(route, error)
            except ValueError:
                return DISCONNECTED
