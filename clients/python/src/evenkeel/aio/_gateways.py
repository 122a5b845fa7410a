"""Connections to the gateways on `grpc.aio`."""

import asyncio
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import closing, suppress
from typing import Any, NamedTuple, Self, cast

import grpc

from evenkeel import _gateways, errors
from evenkeel._calls import Attempt, Calls, Probe, Steps, now
from evenkeel._connections import Connection, Connections
from evenkeel._home import Home
from evenkeel._process import this_process
from evenkeel._shared_stream import Outcome, SharedStream, opening
from evenkeel._status import CLOSED, DISCONNECTED, Status
from evenkeel._streams import ENDED, Feed
from evenkeel._tls_problem import accepts_only_tls
from evenkeel.aio._handles import Handle, in_thread

# grpcio needs about so many turns of the loop to hand over a message that has arrived.
_TURNS_PER_READ = 5
_YIELD_SECONDS_MAX = 0.002
# grpcio logs an error if the loop has closed before a cancelled call's operations end, and has no way to wait for them.
_CANCELLATION_SECONDS = 0.02


async def _let_callers_return(stream: SharedStream) -> None:
    """Lets the responses that have arrived reach their callers, whose next requests can then share a message.

    Otherwise each message that is read causes one to be written, and they shrink to a single request.
    """
    until = now() + _YIELD_SECONDS_MAX
    while stream.is_filling() and now() < until:
        for _ in range(_TURNS_PER_READ):
            await asyncio.sleep(0)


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


class _Connection(Connection):
    _api = grpc.aio
    # A call was cancelled here. A caller with a short timeout of its own never sees a failure.
    was_abandoned = False

    def start(self, method: Callable[[str], Any], attempt: Attempt, messages: object = None) -> Any:
        call = method(attempt.path)(messages or attempt.request, timeout=attempt.timeout, metadata=attempt.metadata)
        this_process().aio_objects.update((call, self.channel))
        self.uses[call] = False
        call.add_done_callback(self.uses.pop)
        return call

    def watch(self, attempt: Attempt) -> Any:
        call = self.start(self.channel.unary_stream, attempt)
        self.watches.add(attempt)
        call.add_done_callback(lambda _: self.watches.discard(attempt))
        return call

    async def send(self, attempt: Attempt) -> bytes | Status:
        if self.is_closed:
            return DISCONNECTED
        call = self.start(self.channel.unary_unary, attempt)
        try:
            return await asyncio.shield(_receive(call))
        finally:
            call.cancel()

    async def close(self) -> None:
        self.is_closed = True
        # Its loop may be closed.
        with suppress(RuntimeError):
            for call in list(self.uses):
                call.cancel()
            await self.channel.close()


class _Connections(Connections[_Connection]):
    _kind = _Connection

    def __init__(self, calls: Calls, earlier: _Connections | None) -> None:
        super().__init__(calls)
        self.loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        if earlier:
            # A program whose loops are all brief would otherwise never review its gateway.
            self._reviews = earlier._reviews
            self._start(earlier.close())

    async def close(self) -> None:
        tasks = list(self._tasks) if self.loop is asyncio.get_running_loop() else []
        for task in tasks:
            task.cancel()
        await super().close()
        if tasks:
            await asyncio.wait(tasks)

    def _start(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def _open_shared(self, connection: _Connection, attempt: Attempt) -> SharedStream:
        woken = asyncio.Event()
        stream = SharedStream(attempt.metadata, woken.set, now())

        async def messages() -> AsyncIterator[bytes]:
            while not stream.is_over:
                await woken.wait()
                await _let_callers_return(stream)
                woken.clear()
                for message in connection.messages(stream):
                    yield message

        async def receive() -> None:
            try:
                with suppress(grpc.RpcError):
                    async for message in call:
                        connection.received(stream, message)
            except asyncio.CancelledError:
                call.cancel()
                stream.fail()
                await asyncio.sleep(_CANCELLATION_SECONDS)
                raise

        call = connection.start(connection.channel.stream_stream, opening(attempt), messages())
        for work in (receive(), self._tick(connection, stream, call)):
            # A task that is cancelled before its first step runs no `finally`.
            self._start(work).add_done_callback(lambda _: stream.fail())
        return stream


class Gateways:
    # `grpc.aio` works only in the process that has used it first.
    _home: Home | None = None

    def __init__(self, blocking: _gateways.Gateways) -> None:
        self.calls = blocking.calls
        self.blocking = blocking
        self._connections: _Connections | None = None
        self._thread: threading.Thread | None = None
        self._closed = False

    def connections(self) -> _Connections | None:
        """Those of the running loop, or `None` if it has to use the blocking client's, from threads.

        `grpc.aio` is not reliable while several loops run. So it serves only the thread that has called first, whose
        loops follow each other.
        """
        if not self._thread:
            with this_process().entry:
                Gateways._home = Gateways._home or Home("client")
                self._thread = self._thread or threading.current_thread()
        if self._thread is not threading.current_thread() or not (self._home and self._home.is_here):
            return None
        if not self._connections or self._connections.loop is not asyncio.get_running_loop():
            self._connections = _Connections(self.calls, self._connections)
        return self._connections

    async def close(self) -> None:
        self._closed = True
        if (connections := self._connections) and connections.process is this_process():
            self._connections = None
            await connections.close()

    async def run[T](self, steps: Steps[T]) -> T:
        result: bytes | Status | bool | None = None
        with closing(steps):
            while True:
                try:
                    step = steps.send(result)
                except StopIteration as done:
                    return cast("T", done.value)
                if isinstance(step, Attempt):
                    result = await self._send(step)
                elif isinstance(step, Probe):
                    result = await asyncio.to_thread(accepts_only_tls, step.address, step.timeout)
                else:
                    await asyncio.sleep(step)

    async def _send(self, attempt: Attempt) -> Outcome:
        if self._closed:
            return CLOSED
        if not (connections := self.connections()):
            return await in_thread(lambda: self.blocking.send(attempt), lambda: None)
        connection, sent = connections.begin(attempt)
        try:
            if connection.was_abandoned:
                connection.was_abandoned = False
                connections.search(connection)
            if stream := connections.shared(connection, attempt):
                outcome = connections.loop.create_future()
                tag = stream.add(attempt, outcome, sent)
                try:
                    return connections.ended_shared(connection, await outcome, sent)
                finally:
                    stream.abandon(tag)
            overdue = connections.loop.call_later(connection.overdue_after, connections.watch, connection)
            try:
                return connections.ended(connection, await connection.send(attempt), sent)
            finally:
                overdue.cancel()
        except asyncio.CancelledError:
            # The loop may be ending, and would not wait for a new task. So the next call starts the search.
            connection.was_abandoned = True
            raise
        finally:
            connections.finish(connection, attempt)


def _check_loop(loop: asyncio.AbstractEventLoop) -> None:
    if loop is not asyncio.get_running_loop():
        raise errors.EvenkeelError("this watch belongs to another event loop; open one in each loop")


class _Call(NamedTuple):
    """A call of `grpc.aio`, and where it runs."""

    call: Any
    connections: _Connections
    connection: _Connection


class Stream[T](Handle):
    """Iterates over a feed, across gateways. A cancelled wait loses nothing."""

    def __init__(self, gateways: Gateways, feed: Feed[T]) -> None:
        self._gateways = gateways
        self._feed = feed
        # Threads read a blocking stream for a loop that cannot use `grpc.aio`.
        self._call: _Call | _gateways.Stream[T] | None = None
        # Both outlast a wait that is cancelled.
        self._reading: asyncio.Task[bytes | Status] | None = None
        self._reopen_at = 0.0
        self._is_closed = False
        self._home = Home("watch")

    async def close(self) -> None:
        self._is_closed = True
        if self._call and self._home.is_here:
            if isinstance(self._call, _Call):
                self._call.call.cancel()
            else:
                self._call.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        await self._read_until(lambda: self._feed.pending)
        return self._feed.take()

    async def _read_until(self, holds: Callable[[], object]) -> None:
        self._home.check()
        while self._is_closed or not holds():
            if self._is_closed:
                raise StopAsyncIteration
            if self._gateways._closed:
                self._feed.broke(CLOSED)
            if (pause := self._reopen_at - now()) > 0:
                await asyncio.sleep(min(pause, 1))
                continue
            self._reading = self._reading or self._read()
            reading = self._reading
            if not reading.done():
                _check_loop(reading.get_loop())
                await asyncio.wait([reading])
            # Another task may have waited for the same response.
            if reading is self._reading:
                self._reading = None
                self._handle(DISCONNECTED if reading.cancelled() else reading.result())

    def _read(self) -> asyncio.Task[bytes | Status]:
        if self._call is None and (connections := self._gateways.connections()):
            attempt = self._feed.open()
            connection = connections.to(attempt.route)
            self._call = _Call(connection.watch(attempt), connections, connection)
        self._call = self._call or _gateways.Stream(self._gateways.blocking, self._feed)
        if not isinstance(self._call, _Call):
            return asyncio.create_task(in_thread(self._call._receive, self._call.close))
        call, connections, _ = self._call
        _check_loop(connections.loop)
        reading = _receive(call.read())
        watchdog = connections.loop.call_later(self._feed.expect(), call.cancel)
        reading.add_done_callback(lambda _: watchdog.cancel())
        return reading

    def _handle(self, result: bytes | Status) -> None:
        if isinstance(self._call, _Call) and not self._is_closed:
            _, connections, connection = self._call
            if connections.loop is asyncio.get_running_loop():
                result = connections.ended_watch(connection, self._feed, result)
        if not isinstance(result, Status):
            self._feed.received(result)
        elif not self._is_closed:
            self._call = None
            self._reopen_at = now() + self._feed.broke(result)
