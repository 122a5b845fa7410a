"""Connections to the gateways on `grpc.aio`."""

import asyncio
from collections.abc import Awaitable
from contextlib import closing
from typing import Any, Generic, cast

import grpc
from typing_extensions import Self

from evenkeel import _search, errors
from evenkeel._calls import Attempt, Calls, Probe, Steps, T, now
from evenkeel._process import Home
from evenkeel._settings import Pem
from evenkeel._status import CLOSED, DISCONNECTED, Status
from evenkeel._streams import ENDED, Feed
from evenkeel._tls_problem import accepts_only_tls
from evenkeel.aio._handles import Handle


def _receive(response: Awaitable[object]) -> asyncio.Task[bytes | Status]:
    """grpcio cancels whoever awaits a call when its channel closes. So a task of our own does, not the caller's."""

    async def receive() -> bytes | Status:
        try:
            message = await response
        except grpc.RpcError as error:
            return Status.of(error)
        except asyncio.CancelledError:
            return DISCONNECTED
        return message if isinstance(message, bytes) else ENDED

    return asyncio.create_task(receive())


class Gateways:
    # `grpc.aio` does not survive a fork, for any client of the process.
    _home: Home | None = None

    def __init__(self, calls: Calls) -> None:
        self.calls = calls
        self._channels: dict[int, tuple[asyncio.AbstractEventLoop, Pem, grpc.aio.Channel]] = {}
        # By gateway: when the last search began, and its task.
        self._searches: dict[int, tuple[float, asyncio.Task[None]]] = {}
        # Where a call was cancelled. A caller with a short timeout of its own never sees a failure.
        self._abandoned: set[int] = set()
        self._closed = False

    async def close(self) -> None:
        self._closed = True
        searches = [task for _, task in self._own_searches().values() if task.cancel()]
        while self._channels and self._home and self._home.is_here:
            await self._channels.popitem()[1][2].close()
        if searches:
            await asyncio.wait(searches)

    async def run(self, steps: Steps[T]) -> T:
        result: bytes | Status | bool | None = None
        with closing(steps):
            while True:
                try:
                    step = steps.send(result)
                except StopIteration as done:
                    return cast("T", done.value)
                if isinstance(step, Probe):
                    result = await asyncio.to_thread(accepts_only_tls, step.address, step.timeout)
                else:
                    result = await (self._send(step) if isinstance(step, Attempt) else asyncio.sleep(step))

    async def _send(self, attempt: Attempt) -> bytes | Status:
        if self._closed:
            return CLOSED
        send: Any = self.channel(attempt.gateway).unary_unary(attempt.path)
        if attempt.gateway in self._abandoned:
            self._abandoned.remove(attempt.gateway)
            self.failed(attempt.gateway)
        call = send(attempt.request, timeout=attempt.timeout, metadata=attempt.metadata)
        try:
            result = await asyncio.shield(_receive(call))
        except asyncio.CancelledError:
            # The loop may be ending, and would not wait for a new task. So the next call starts the search.
            self._abandoned.add(attempt.gateway)
            raise
        finally:
            call.cancel()
        if isinstance(result, Status) and result.may_pass:
            self.failed(attempt.gateway)
        return result

    def channel(self, gateway: int) -> grpc.aio.Channel:
        """Connects on first use, so a client may be made before a fork, or before there is a loop."""
        Gateways._home = Gateways._home or Home("client")
        if not Gateways._home.is_here:
            raise errors.EvenkeelError("grpc.aio does not survive a fork; before one, use only the blocking client")
        wanted = (asyncio.get_running_loop(), self.calls.settings.pem)
        if gateway not in self._channels or self._channels[gateway][:2] != wanted:
            self._channels[gateway] = (*wanted, self._connect(gateway))
        return self._channels[gateway][2]

    def _connect(self, gateway: int, *options: tuple[str, str]) -> grpc.aio.Channel:
        settings = self.calls.settings
        if credentials := settings.credentials():
            return grpc.aio.secure_channel(settings.addresses[gateway], credentials, [*settings.options, *options])
        return grpc.aio.insecure_channel(settings.addresses[gateway], [*settings.options, *options])

    def failed(self, gateway: int) -> None:
        """Starts a search if one is due."""
        last = self._own_searches().get(gateway)
        if not self._closed and (not last or (now() >= last[0] + _search.INTERVAL_SECONDS and last[1].done())):
            self._searches[gateway] = (now(), asyncio.create_task(self._search(gateway)))

    def _own_searches(self) -> dict[int, tuple[float, asyncio.Task[None]]]:
        """Leaves out those of an earlier loop."""
        loop = asyncio.get_running_loop()
        return {gateway: last for gateway, last in self._searches.items() if last[1].get_loop() is loop}

    async def _search(self, gateway: int) -> None:
        for pause in _search.pauses():
            old = self._channels.get(gateway)
            if not old or (health := await _check(old[2], _search.SILENCE_SECONDS)) == _search.SERVING:
                return
            new = self._connect(gateway, _search.SHUFFLE)
            try:
                if (
                    await _check(new) == _search.SERVING
                    and await _check(old[2], _search.SILENCE_SECONDS) != _search.SERVING
                    and self._channels.get(gateway) is old
                ):
                    self._channels[gateway], new = (*old[:2], new), old[2]
                    return
            finally:
                await new.close()
            if (health or await _check(old[2])) != _search.NOT_SERVING:
                return
            await asyncio.sleep(pause)


async def _check(channel: grpc.aio.Channel, seconds: float = _search.CHECK_SECONDS) -> object:
    check: Any = channel.unary_unary(_search.CHECK)
    try:
        return await check(b"", timeout=seconds, metadata=_search.HEADERS)
    except grpc.RpcError:
        return None


class Stream(Handle, Generic[T]):
    """Iterates over a feed, across gateways. A cancelled wait loses nothing."""

    def __init__(self, gateways: Gateways, feed: Feed[T]) -> None:
        self._gateways, self._feed = gateways, feed
        self._call: Any = None
        # Both outlast a wait that is cancelled.
        self._reading: asyncio.Task[bytes | Status] | None = None
        self._reopen_at = 0.0
        self._is_closed, self._home = False, Home("watch")

    async def close(self) -> None:
        self._is_closed = True
        if self._call and self._home.is_here:
            self._call.cancel()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        self._home.check()
        while self._is_closed or not self._feed.pending:
            if self._is_closed:
                raise StopAsyncIteration
            if self._gateways._closed:
                self._feed.broke(CLOSED)
            if (pause := self._reopen_at - now()) > 0:
                await asyncio.sleep(min(pause, 1))
                continue
            reading = self._reading = self._reading or self._read()
            if not reading.done():
                await asyncio.wait([reading])
            # Another task may have waited for the same response.
            if reading is self._reading:
                self._reading = None
                self._handle(DISCONNECTED if reading.cancelled() else reading.result())
        return self._feed.take()

    def _read(self) -> asyncio.Task[bytes | Status]:
        if self._call is None:
            attempt = self._feed.open()
            start: Any = self._gateways.channel(attempt.gateway).unary_stream(attempt.path)
            self._call = start(attempt.request, timeout=attempt.timeout, metadata=attempt.metadata)
        reading = _receive(self._call.read())
        if limit := self._feed.expect():
            watchdog = asyncio.get_running_loop().call_later(limit, self._call.cancel)
            reading.add_done_callback(lambda _: watchdog.cancel())
        return reading

    def _handle(self, result: bytes | Status) -> None:
        if not isinstance(result, Status):
            self._feed.received(result)
        elif not self._is_closed:
            self._call = None
            self._gateways.failed(self._feed.gateway)
            self._reopen_at = now() + self._feed.broke(result)
