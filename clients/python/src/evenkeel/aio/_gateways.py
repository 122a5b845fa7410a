"""Connections to the gateways on `grpc.aio`."""

import asyncio
import math
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import closing, suppress
from functools import partial
from typing import Any, NamedTuple, Self, cast

import grpc

from evenkeel import _gateways, errors
from evenkeel._calls import Attempt, Calls, Steps, now
from evenkeel._connections import Connection, Connections
from evenkeel._home import Home
from evenkeel._process import this_process
from evenkeel._request_stream import Outcome
from evenkeel._shared_streams import Carrier, SharedStreams
from evenkeel._status import CLOSED, DISCONNECTED, UNSENT, Status
from evenkeel._streams import ENDED, Feed
from evenkeel.aio._across_threads import exchange_across_threads
from evenkeel.aio._backlog import Backlog
from evenkeel.aio._handles import Handle, in_thread, wake

# grpcio needs about so many turns of the loop to hand over a message that has arrived.
_TURNS_PER_READ = 5
_YIELD_SECONDS_MAX = 0.002
# grpcio logs an error if the loop has closed before a cancelled call's operations end, and has no way to wait for them.
# They end within a millisecond, and each brief loop pays for this wait.
_CANCELLATION_SECONDS = 0.002
# Requests whose deadlines fall into one such slot share a timer, which costs more than a request.
_SLOT_SECONDS = 0.005
# That of small requests which no gateway has turned away.
_USUAL_LANE = (0, False)


async def _let_callers_return(carrier: Carrier[_Connection]) -> None:
    """Lets the responses that have arrived reach their callers, whose next requests can then share a message.

    Otherwise each message that is read causes one to be written, and they shrink to a single request. So it waits while
    the queue grows, and most callers are still to return.
    """
    until = now() + _YIELD_SECONDS_MAX
    before = 0
    while before < (queued := len(carrier.lane.queue.requests)) < len(carrier.stream.waiting) and now() < until:
        before = queued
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
        for call in list(self.uses):
            with suppress(RuntimeError):
                call.cancel()
        with suppress(RuntimeError):
            await self.channel.close()


class _Connections(Connections[_Connection]):
    _kind = _Connection

    def __init__(self, calls: Calls, earlier: _Connections | None) -> None:
        super().__init__(calls)
        self.loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        self.is_of_first_loop = earlier is None
        if earlier:
            self.start(earlier.close())

    async def close(self) -> None:
        tasks = list(self._tasks) if self.loop is asyncio.get_running_loop() else []
        for task in tasks:
            task.cancel()
        await super().close()
        if tasks:
            await asyncio.wait(tasks)

    def start(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


class _SharedStreams(SharedStreams[_Connection]):
    """If anything cancels their tasks, the loop is ending and would not wait for new ones. They stop then."""

    connections: _Connections

    def __init__(self, calls: Calls, connections: _Connections) -> None:
        super().__init__(calls, connections)
        self._slots: dict[int, tuple[asyncio.TimerHandle, set[asyncio.Future[None]]]] = {}
        self._backlog = Backlog()

    def is_backlogged(self) -> bool:
        lane = self._lanes.get(_USUAL_LANE)
        return lane is not None and self._backlog.must_wait(len(lane.queue.requests))

    async def wait_in_backlog(self) -> float:
        """Returns how much of the client's timeout is left."""
        began = now()
        deadline = began + self._calls.timeout
        done: asyncio.Future[None] = self.connections.loop.create_future()
        self._backlog.add(began, deadline, partial(wake, done))
        await self._wait(done, deadline)
        if (left := deadline - now()) <= 0:
            raise errors.Unavailable(f"the call failed for {self._calls.timeout:g} s: {UNSENT.message}")
        return left

    async def exchange(self, attempt: Attempt) -> Outcome:
        done: asyncio.Future[None] = self.connections.loop.create_future()
        if not (queued := self.enqueue(attempt, partial(wake, done))):
            return None
        try:
            await self._wait(done, attempt.deadline)
        finally:
            outcome = self.finish(attempt, *queued)
        return outcome

    def stop(self) -> None:
        super().stop()
        self._backlog.admit_all()

    def _schedule_stop(self) -> None:
        # Its loop may be closed.
        with suppress(RuntimeError):
            self.connections.loop.call_soon_threadsafe(self.stop)

    def _tick_once(self) -> bool:
        self._admit()
        return super()._tick_once() or self.is_backlogged()

    def _admit(self) -> None:
        if lane := self._lanes.get(_USUAL_LANE):
            self._backlog.admit(len(lane.queue.requests), now(), lane.current.latency if lane.current else 0)

    async def _wait(self, done: asyncio.Future[None], deadline: float) -> None:
        slot = math.ceil(deadline / _SLOT_SECONDS)
        if slot not in self._slots:
            timer = self.connections.loop.call_later(slot * _SLOT_SECONDS - now(), self._expire, slot)
            self._slots[slot] = timer, set()
        timer, waiting = self._slots[slot]
        waiting.add(done)
        try:
            await done
        finally:
            waiting.remove(done)
            if not waiting and slot in self._slots and self._slots[slot][0] is timer:
                del self._slots[slot]
                timer.cancel()

    def _expire(self, slot: int) -> None:
        for done in self._slots.pop(slot)[1]:
            wake(done)

    def _start_ticks(self) -> bool:
        self.connections.start(self._tick()).add_done_callback(self._stop_if_cancelled)
        return True

    def _start(self, carrier: Carrier[_Connection]) -> bool:
        woken = asyncio.Event()
        carrier.stream.wake = woken.set
        self.connections.start(self._carry(carrier, woken)).add_done_callback(self._stop_if_cancelled)
        return True

    def _stop_if_cancelled(self, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            self.stop()

    async def _carry(self, carrier: Carrier[_Connection], woken: asyncio.Event) -> None:
        if carrier.stream.is_closed:
            return
        try:
            connection = self._connect(carrier)
        except errors.EvenkeelError:
            # grpcio cannot work in this process, which a single call tells its caller.
            carrier.lane.give_up()
            return
        messages = self._messages(carrier, woken)
        carrier.call = connection.start(connection.channel.stream_stream, carrier.attempt, messages)
        status = ENDED
        try:
            async for message in carrier.call:
                self._received(carrier, message)
        except grpc.RpcError as error:
            status = Status.of(error)
        except asyncio.CancelledError:
            # grpcio also raises this for a call that we have cancelled.
            if not carrier.stream.is_closed and not connection.is_closed:
                self.stop()
            self._ended(carrier, connection, DISCONNECTED)
            await asyncio.sleep(_CANCELLATION_SECONDS)
        self._ended(carrier, connection, status)
        if carrier.has_own_connection:
            await connection.close()

    async def _messages(self, carrier: Carrier[_Connection], woken: asyncio.Event) -> AsyncIterator[bytes]:
        while not carrier.stream.is_closed:
            message = self._take(carrier)
            self._admit()
            if message:
                yield message
            else:
                await woken.wait()
                woken.clear()
                await _let_callers_return(carrier)


class Gateways:
    # `grpc.aio` works only in the process that has used it first.
    _home: Home | None = None

    def __init__(self, blocking: _gateways.Gateways) -> None:
        self.calls = blocking.calls
        self.blocking = blocking
        self._streams: _SharedStreams | None = None
        self._thread: threading.Thread | None = None
        self._closed = False

    def __del__(self) -> None:
        if self._streams:
            self._streams.stop_soon()

    def streams(self) -> _SharedStreams | None:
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
        earlier = self._streams.connections if self._streams else None
        if not earlier or earlier.loop is not asyncio.get_running_loop():
            self._streams = _SharedStreams(self.calls, _Connections(self.calls, earlier))
        return self._streams

    async def close(self) -> None:
        self._closed = True
        if (streams := self._streams) and streams.connections.process is this_process():
            self._streams = None
            if streams.connections.loop is asyncio.get_running_loop():
                streams.stop()
            await streams.connections.close()

    async def turn(self) -> float | None:
        """Waits until a get or a write may build its request. Returns the time that it has left, if it had to wait."""
        streams = self._streams
        if streams and streams.is_backlogged() and streams is self.streams():
            return await streams.wait_in_backlog()
        return None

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
                elif callable(step):
                    await in_thread(step, lambda: None)
                else:
                    await asyncio.sleep(step)

    async def _send(self, attempt: Attempt) -> Outcome:
        if self._closed:
            return CLOSED
        streams = self.streams()
        # A program that has had one loop may have one for each call. The blocking client's stream outlives them all.
        if not streams or not streams.connections.is_of_first_loop:
            if attempt.streamed is not None:
                return await exchange_across_threads(self.blocking, attempt)
            return await in_thread(partial(self.blocking.send, attempt), lambda: None)
        streams.connections.admit()
        if attempt.streamed is not None:
            return await streams.exchange(attempt)
        connection = streams.connections.begin(attempt)
        sent = now()
        result = None
        lane = streams.begin_single(attempt)
        try:
            result = await connection.send(attempt)
            return streams.ended_single(connection, sent, result, may_stream=True)
        finally:
            streams.end_single(lane, sent, result)
            connection.finish(attempt)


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
        if self._call is None and (streams := self._gateways.streams()):
            attempt = self._feed.open()
            connection = streams.connections.to(attempt.route)
            self._call = _Call(connection.watch(attempt), streams.connections, connection)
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
