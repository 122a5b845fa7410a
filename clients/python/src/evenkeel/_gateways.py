"""Blocking connections to the gateways."""

import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from concurrent import futures
from contextlib import ExitStack, closing, suppress
from typing import Any, Self, cast

import grpc

from evenkeel import errors
from evenkeel._calls import Attempt, Calls, Probe, Route, Steps, now
from evenkeel._connections import Connection, Connections
from evenkeel._grpcio_private import close_channel
from evenkeel._handle import Handle
from evenkeel._holdings import Holdings
from evenkeel._home import Home
from evenkeel._process import this_process
from evenkeel._settings import Settings
from evenkeel._shared_stream import Outcome, SharedStream, opening
from evenkeel._status import CLOSED, DISCONNECTED, Status
from evenkeel._streams import ENDED, Feed
from evenkeel._threads import is_uwsgi_master, need_threads, spawn
from evenkeel._tls_problem import accepts_only_tls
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
        """Precedes `call` or `share`. `finish` must follow."""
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

    def share(self, stream: SharedStream, attempt: Attempt, sent: float) -> Outcome:
        outcome: futures.Future[Outcome] = futures.Future()
        tag = stream.add(attempt, outcome, sent)
        try:
            return outcome.result()
        finally:
            stream.abandon(tag)

    def stream(self, attempt: Attempt, messages: Iterator[bytes] | None = None) -> Any:
        """A thread of grpcio waits for its responses until it ends, even while nobody reads them."""
        with self._entry:
            method = self.channel.stream_stream if messages else self.channel.unary_stream
            call = method(attempt.path)(messages or attempt.request, timeout=attempt.timeout, metadata=attempt.metadata)
            self.uses[attempt] = False
            self._has_been_used = True
            if not call.add_callback(lambda: self.uses.pop(attempt)):
                del self.uses[attempt]
            return call

    def watch(self, attempt: Attempt) -> Any:
        call = self.stream(attempt)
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


class _Connections(Connections[_Connection]):
    _kind = _Connection

    def _start(self, work: Coroutine[None, None, None]) -> None:
        # An interpreter that is exiting starts no threads.
        with suppress(RuntimeError):
            if not is_uwsgi_master():
                spawn("connection", _finish, work)
                return
        work.close()

    async def _sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251  # it has a thread of its own

    def _open_shared(self, connection: _Connection, attempt: Attempt) -> SharedStream | None:
        woken = threading.Event()
        stream = SharedStream(attempt.metadata, woken.set, now())

        def messages() -> Iterator[bytes]:
            while not stream.is_over:
                woken.wait()
                woken.clear()
                yield from connection.messages(stream)

        def receive() -> None:
            try:
                with suppress(grpc.RpcError, ValueError):
                    for message in call:
                        connection.received(stream, message)
            finally:
                stream.fail()

        if is_uwsgi_master():
            return None
        try:
            need_threads("stream")
            call = connection.stream(opening(attempt), messages())
            spawn("connection", _finish, self._tick(connection, stream, call))
            spawn("connection", receive)
        except errors.EvenkeelError, RuntimeError, ValueError:
            # Threads would hang, or the interpreter is exiting, or the channel is closed.
            stream.fail()
        return stream


class Gateways:
    def __init__(self, calls: Calls) -> None:
        self.calls = calls
        self.holdings = Holdings()
        self._connections = _Connections(calls)
        self._closed = False

    @property
    def connections(self) -> _Connections:
        """A forked child has its own."""
        process = this_process()
        if self._connections.process is not process:
            with process.entry:
                if self._connections.process is not process:
                    self._connections = _Connections(self.calls)
        return self._connections

    def close(self) -> None:
        """Releases what the client holds, and then disconnects."""
        self.holdings.release(self.calls.timeout)
        self._closed = True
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
                elif isinstance(step, Probe):
                    result = accepts_only_tls(step.address, step.timeout)
                else:
                    time.sleep(step)

    def send(self, attempt: Attempt) -> Outcome:
        connections = self.connections
        with ExitStack() as cleanup:
            # In one step, so that no fork closes the connection before the attempt is on it.
            with connections.process.entry:
                connection, sent = connections.begin(attempt)
                cleanup.callback(connections.finish, connection, attempt)
                # Only now, since `close` may have come before there was a connection to close.
                if self._closed:
                    return CLOSED
                stream = connections.shared(connection, attempt)
                connection.enter(attempt)
            if stream:
                return connections.ended_shared(connection, connection.share(stream, attempt, sent), sent)
            connections.watch(connection)
            return connections.ended(connection, connection.call(attempt), None if attempt.is_long_poll else sent)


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
