"""Blocking connections to the gateways."""

import threading
import time
from contextlib import closing, suppress
from typing import Any, Generic, cast

import grpc
from typing_extensions import Self

from evenkeel._calls import Attempt, Calls, Probe, Steps, T
from evenkeel._process import FORK_GATE, Holdings, Home
from evenkeel._settings import Pem
from evenkeel._status import CLOSED, DISCONNECTED, Status
from evenkeel._streams import ENDED, Feed
from evenkeel._tls_problem import accepts_only_tls
from evenkeel._watchdog import Watchdog


class Gateways:
    def __init__(self, calls: Calls) -> None:
        self.calls, self.holdings = calls, Holdings()
        self._channels: dict[tuple[int, Pem], grpc.Channel] = {}
        self._closed = False

    def close(self) -> None:
        """Releases what the client holds, and then disconnects."""
        self.holdings.release(self.calls.timeout)
        self._closed = True
        self.disconnect()

    def disconnect(self) -> None:
        with suppress(KeyError):
            while True:
                self._channels.popitem()[1].close()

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
                send: grpc.UnaryUnaryMultiCallable[bytes, bytes] = self.channel(attempt.gateway).unary_unary(
                    attempt.path
                )
                return send(attempt.request, timeout=attempt.timeout, metadata=attempt.metadata)
            except grpc.RpcError as error:
                return Status.of(error)
            except ValueError:
                return DISCONNECTED

    def channel(self, gateway: int) -> grpc.Channel:
        settings = self.calls.settings
        key, address = (gateway, settings.pem), settings.addresses[gateway]
        if channel := self._channels.get(key):
            return channel
        for outdated in [known for known in list(self._channels) if known[0] == gateway and known != key]:
            with suppress(KeyError):
                self._channels.pop(outdated).close()
        if credentials := settings.credentials():
            channel = self._channels.setdefault(key, grpc.secure_channel(address, credentials, settings.options))
        else:
            channel = self._channels.setdefault(key, grpc.insecure_channel(address, settings.options))
        # `close` may have come before there was a channel to close.
        if self._closed:
            self.disconnect()
        return channel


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
                    start: Any = self._gateways.channel(attempt.gateway).unary_stream(attempt.path)
                    self._call = start(attempt.request, timeout=attempt.timeout, metadata=attempt.metadata)
                    # `close` may have come before there was a call to cancel.
                    if self._closed.is_set():
                        self._call.cancel()
                with self._watchdog.limit(self._feed.expect(), self._call.cancel):
                    return next(self._call, ENDED)
            except grpc.RpcError as error:
                return Status.of(error)
            except ValueError:
                return DISCONNECTED
