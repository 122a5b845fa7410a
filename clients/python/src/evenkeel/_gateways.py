"""Blocking connections to the gateways."""

import queue
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, closing, suppress
from functools import partial
from typing import Any, Self, cast

import grpc

from evenkeel import errors
from evenkeel._calls import Attempt, Calls, Route, Steps, now
from evenkeel._connections import Connection, Connections
from evenkeel._grpcio_private import close_channel
from evenkeel._handle import Handle
from evenkeel._holdings import Holdings
from evenkeel._home import Home
from evenkeel._process import IsBrief, this_process
from evenkeel._request_stream import Outcome
from evenkeel._settings import Settings
from evenkeel._shared_streams import Carrier, SharedStreams
from evenkeel._status import CLOSED, DISCONNECTED, Status
from evenkeel._streams import ENDED, Feed
from evenkeel._threads import is_uwsgi_master, may_keep_threads, need_threads, spawn
from evenkeel._watchdog import Watchdog


def _finish(work: Coroutine[None, None, None]) -> None:
    """Runs a coroutine that blocks its thread, and so never suspends."""
    with suppress(StopIteration):
        work.send(None)


class _Connection(Connection):
    _api = grpc

    def __init__(self, settings: Settings, route: Route, *options: tuple[str, str]) -> None:
        super().__init__(settings, route, *options)
        self._entry = this_process().entry
        self._has_been_used = False
        this_process().connections.add(self)

    def enter(self, attempt: Attempt) -> None:
        """Precedes `call`. `finish` must follow."""
        with self._entry:
            self.uses[attempt] = not attempt.is_long_poll
            self._has_been_used = True

    def finish(self, attempt: Attempt) -> None:
        super().finish(attempt)
        this_process().end_use(self, attempt)

    def call(self, attempt: Attempt) -> bytes | Status:
        try:
            send: grpc.UnaryUnaryMultiCallable[bytes, bytes] = self.channel.unary_unary(attempt.path)
            return send(attempt.request, timeout=attempt.timeout, metadata=attempt.metadata)
        except grpc.RpcError as error:
            return Status.of(error)
        except ValueError:
            return DISCONNECTED

    def _stream(self, attempt: Attempt, is_brief: IsBrief, start: Callable[..., Any]) -> Any:
        """A thread of grpcio waits for its responses until it ends, even while nobody reads them."""
        with self._entry:
            call = start(timeout=attempt.timeout, metadata=attempt.metadata)
            self.uses[attempt] = is_brief
            self._has_been_used = True
            if not call.add_callback(lambda: self.uses.pop(attempt)):
                del self.uses[attempt]
            return call

    def share(
        self, attempt: Attempt, messages: Iterator[bytes], receive: Callable[[bytes], object], is_brief: IsBrief
    ) -> Any:
        """The thread of grpcio that gets a message calls `receive`, which saves a hand-off to the call's reader."""
        with self._entry:
            method = self.channel.stream_stream(attempt.path, response_deserializer=receive)
            return self._stream(attempt, is_brief, partial(method, messages))

    def watch(self, attempt: Attempt) -> Any:
        with self._entry:
            call = self._stream(attempt, False, partial(self.channel.unary_stream(attempt.path), attempt.request))
        self.watches.add(attempt)
        if not call.add_callback(lambda: self.watches.discard(attempt)):
            self.watches.discard(attempt)
        return call

    def vacate(self) -> None:
        # A new connection has no socket yet, and a watch may be about to use it.
        if self._has_been_used:
            _finish(self.close())

    async def send(self, attempt: Attempt) -> bytes | Status:
        self.enter(attempt)
        try:
            return self.call(attempt)
        finally:
            self.finish(attempt)

    async def close(self) -> None:
        with self._entry:
            if not self.is_closed:
                self.is_closed = True
                close_channel(self.channel)


def _try_to_spawn(work: Callable[..., object], *arguments: object) -> bool:
    # An interpreter that is exiting starts no threads.
    with suppress(RuntimeError):
        if not is_uwsgi_master():
            spawn("connection", work, *arguments)
            return True
    return False


class _Connections(Connections[_Connection]):
    _kind = _Connection

    def start(self, work: Coroutine[None, None, None]) -> bool:
        if not (has_started := _try_to_spawn(_finish, work)):
            work.close()
        return has_started

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251  # it has a thread of its own


class _SharedStreams(SharedStreams[_Connection]):
    """A request passes from its caller to grpcio's sender, and its response from grpcio's poller to the caller."""

    def __init__(self, calls: Calls) -> None:
        super().__init__(calls, _Connections(calls))
        # The threads that are making an attempt.
        self.callers: set[int] = set()

    def exchange(self, attempt: Attempt) -> Outcome:
        done: queue.SimpleQueue[None] = queue.SimpleQueue()
        if not (queued := self.enqueue(attempt, partial(done.put, None))):
            return None
        try:
            done.get(timeout=max(attempt.deadline - now(), 0))
        except queue.Empty:
            pass
        finally:
            outcome = self.finish(attempt, *queued)
        return outcome

    def _start(self, carrier: Carrier[_Connection]) -> bool:
        woken: queue.SimpleQueue[None] = queue.SimpleQueue()
        carrier.stream.wake = partial(woken.put, None)
        return _try_to_spawn(self._carry, carrier, woken)

    def _schedule_stop(self) -> None:
        for stream in self._carriers.copy():
            stream.wake()

    def _carry(self, carrier: Carrier[_Connection], woken: queue.SimpleQueue[None]) -> None:
        def receive(message: bytes) -> bool:
            self._received(carrier, message)
            # grpcio takes `None` for a failure.
            return True

        def is_brief() -> bool:
            with self._lock:
                return carrier.lane.has_work_for(carrier.stream)

        status = ENDED
        try:
            # In one step, so that no fork closes the connection before the stream is on it.
            with self.connections.process.entry:
                if carrier.stream.is_closed or not self.connections.is_active:
                    return
                messages = self._messages(carrier, woken)
                carrier.call = self._connect(carrier).share(carrier.attempt, messages, receive, is_brief)
            # The lane may have closed it before there was a call to cancel.
            if carrier.stream.is_closed:
                carrier.call.cancel()
            # grpcio reads a message only when it is asked for one.
            for _ in carrier.call:
                pass
        except grpc.RpcError as error:
            status = Status.of(error)
        except ValueError:
            status = DISCONNECTED
        except errors.EvenkeelError, RuntimeError:
            # grpcio cannot work in this process, which a single call tells its caller, or it can start no thread.
            with self._lock:
                carrier.lane.give_up()
        if connection := carrier.connection:
            self._ended(carrier, connection, status)
            if carrier.has_own_connection and self.connections.is_active:
                _finish(connection.close())

    def _messages(self, carrier: Carrier[_Connection], woken: queue.SimpleQueue[None]) -> Iterator[bytes]:
        while True:
            if self._is_stopped:
                self.stop()
            message = self._take(carrier)
            if carrier.stream.is_closed:
                return
            if message:
                yield message
            else:
                woken.get()


class Gateways:
    def __init__(self, calls: Calls) -> None:
        self.calls = calls
        self.holdings = Holdings()
        self._streams = _SharedStreams(calls)
        self._closed = False

    def __del__(self) -> None:
        self._streams.stop_soon()

    @property
    def streams(self) -> _SharedStreams:
        """A forked child has its own, with their connections."""
        process = this_process()
        if self._streams.connections.process is not process:
            with process.entry:
                if self._streams.connections.process is not process:
                    self._streams = _SharedStreams(self.calls)
        return self._streams

    @property
    def connections(self) -> Connections[_Connection]:
        return self.streams.connections

    def close(self) -> None:
        """Releases what the client holds, and then disconnects."""
        self.holdings.release(self.calls.timeout)
        self._closed = True
        self.streams.stop()
        _finish(self.connections.close())

    def run[T](self, steps: Steps[T]) -> T:
        result: bytes | Status | bool | None = None
        home = Home("call")
        with closing(steps):
            while True:
                try:
                    step = steps.send(result)
                except StopIteration as done:
                    return cast("T", done.value)
                # A greenlet lives on in a forked child, where it must not repeat its parent's request.
                home.check()
                if isinstance(step, Attempt):
                    result = self.send(step)
                elif callable(step):
                    step()
                else:
                    time.sleep(step)

    def send(self, attempt: Attempt) -> Outcome:
        streams = self.streams
        streams.connections.admit()
        caller = threading.get_ident()
        # A signal handler may interrupt an attempt whose thread holds a lock that the streams need.
        if caller in streams.callers or self._closed or not may_keep_threads():
            return None if attempt.streamed is not None else self._call(streams, attempt, may_stream=False)
        try:
            streams.callers.add(caller)
            if attempt.streamed is None:
                return self._call(streams, attempt, may_stream=True)
            return streams.exchange(attempt)
        finally:
            streams.callers.discard(caller)

    def _call(self, streams: _SharedStreams, attempt: Attempt, may_stream: bool) -> bytes | Status:
        connections = streams.connections
        with ExitStack() as cleanup:
            # In one step, so that no fork closes the connection before the attempt is on it.
            with connections.process.entry:
                connection = connections.begin(attempt)
                cleanup.callback(connection.finish, attempt)
                # Only now, since `close` may have come before there was a connection to close.
                if self._closed:
                    return CLOSED
                connection.enter(attempt)
            sent = now()
            result = None
            lane = streams.begin_single(attempt) if may_stream else None
            try:
                result = connection.call(attempt)
            finally:
                streams.end_single(lane, sent, result)
            return streams.ended_single(connection, sent, result, may_stream)


class Stream[T](Handle):
    """Iterates over a feed, across gateways. `close` ends it, from any thread."""

    def __init__(self, gateways: Gateways, feed: Feed[T]) -> None:
        need_threads("watch")
        self._gateways = gateways
        self._feed = feed
        self._call: Any = None
        self._closed = threading.Event()
        self._home = Home("watch")
        self._watchdog = Watchdog()

    def close(self) -> None:
        if self._home.is_here:
            self._closed.set()
            if call := self._call:
                call.cancel()
                this_process().settle()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        self._read_until(lambda: self._feed.pending)
        return self._feed.take()

    def _read_until(self, holds: Callable[[], object]) -> None:
        self._home.check()
        while self._closed.is_set() or not holds():
            if self._closed.is_set():
                raise StopIteration
            result = self._receive()
            if not isinstance(result, Status):
                self._feed.received(result)
            elif not self._closed.is_set():
                self._call = None
                self._closed.wait(self._feed.broke(result))
                # A greenlet lives on in a forked child.
                self._home.check()

    def _receive(self) -> bytes | Status:
        connections = self._gateways.connections
        if self._call is None:
            attempt = self._feed.open()
            self._connection = connections.to(attempt.route)
        if self._gateways._closed:
            return CLOSED
        result: bytes | Status
        try:
            if self._call is None:
                self._call = self._connection.watch(attempt)
                # A fork waits for the first response, so that forks in a row cannot starve the stream.
                self._connection.uses[self] = True
                # `close` may have come before there was a call to cancel.
                if self._closed.is_set():
                    self._call.cancel()
            with self._watchdog.limit(self._feed.expect(), self._call.cancel):
                result = next(self._call, ENDED)
        except grpc.RpcError as error:
            result = Status.of(error)
        except ValueError:
            result = DISCONNECTED
        finally:
            self._connection.uses.pop(self, None)
        return result if self._closed.is_set() else connections.ended_watch(self._connection, self._feed, result)
