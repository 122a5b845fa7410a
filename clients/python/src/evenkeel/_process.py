"""Forks and threads.

grpcio survives a fork only while no thread is in a call. So before one, new calls wait and all connections are closed.
The parent then repeats its calls, with their request ids.
"""

import os
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Protocol, TypeVar

from evenkeel import errors

Item = TypeVar("Item")

_DRAIN_SECONDS = 2
_PARALLEL_MAX = 64


class Connected(Protocol):
    def disconnect(self) -> None: ...


class ForkGate:
    def __init__(self) -> None:
        self._connected: weakref.WeakSet[Connected] = weakref.WeakSet()
        self._reset()
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(before=self._close, after_in_parent=self._open, after_in_child=self._reset)

    @contextmanager
    def passage(self, user: Connected) -> Iterator[None]:
        """Surrounds every use of grpcio."""
        with self._changed:
            self._changed.wait_for(lambda: not self._forks)
            self._connected.add(user)
            self._inside += 1
        try:
            yield
        finally:
            with self._changed:
                self._inside -= 1
                self._changed.notify_all()

    def _reset(self) -> None:
        self._changed, self._inside, self._forks = threading.Condition(), 0, 0

    def _close(self) -> None:
        with self._changed:
            self._forks += 1
            # A thread that has just passed may yet connect.
            for _ in range(_DRAIN_SECONDS * 20):
                for user in list(self._connected):
                    user.disconnect()
                if not self._inside:
                    return
                self._changed.wait_for(lambda: not self._inside, 0.05)

    def _open(self) -> None:
        with self._changed:
            self._forks -= 1
            self._changed.notify_all()


FORK_GATE = ForkGate()


class Home:
    """The process in which a handle's threads or tasks run."""

    def __init__(self, what: str) -> None:
        self._what, self._pid = what, os.getpid()

    @property
    def is_here(self) -> bool:
        return self._pid == os.getpid()

    def check(self) -> None:
        if not self.is_here:
            raise errors.EvenkeelError(f"this {self._what} stayed with process {self._pid}; open one after the fork")


class Lost(threading.Event):
    """Says that something is no longer held. A forked child holds nothing."""

    def __init__(self) -> None:
        super().__init__()
        self._pid = os.getpid()
        self._listeners: list[Callable[[], object]] = []

    def is_set(self) -> bool:
        return self._pid != os.getpid() or super().is_set()

    def wait(self, timeout: float | None = None) -> bool:
        return self.is_set() or super().wait(timeout)

    def set(self) -> None:
        super().set()
        self._call_listeners()

    def _call_listeners(self) -> None:
        with suppress(IndexError):
            while True:
                self._listeners.pop()()

    def listen(self, listener: Callable[[], object]) -> None:
        """Calls it once when this is set."""
        if self.is_set():
            listener()
            return
        self._listeners.append(listener)
        if self.is_set():
            self._call_listeners()


class Holding(Protocol):
    """A session or a member."""

    # Set once it has given everything back, or given up.
    _over: Lost

    @property
    def _may_wait(self) -> bool: ...

    def _begin_close(self) -> None: ...


class Holdings:
    """What a client has to release when it is closed."""

    def __init__(self) -> None:
        self._open: weakref.WeakValueDictionary[int, Holding] = weakref.WeakValueDictionary()
        self._is_closed = False

    def add(self, holding: Holding) -> None:
        self._open[id(holding)] = holding
        if self._is_closed:
            holding._over.set()
            raise errors.Closed("the client is closed")

    @property
    def may_wait(self) -> bool:
        """Not in a member's callback, for which the member waits."""
        return all(holding._may_wait for holding in self._unreleased())

    def release(self, timeout: float) -> None:
        """What takes too long expires instead."""
        self._is_closed, deadline = True, time.monotonic() + timeout
        holdings = self._unreleased()
        for holding in holdings:
            holding._begin_close()
        for holding in holdings:
            holding._over.wait(max(deadline - time.monotonic(), 0))

    def _unreleased(self) -> list[Holding]:
        holdings = [reference() for reference in self._open.valuerefs()]
        return [holding for holding in holdings if holding and not holding._over.is_set()]


def need_threads(what: str) -> None:
    """Under gevent a thread is a greenlet, and one that waits in grpcio stops all others."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey and monkey.is_module_patched("threading") and "grpc.experimental.gevent" not in sys.modules:
        raise errors.EvenkeelError(
            f"a {what} would hang under gevent; call grpc.experimental.gevent.init_gevent() first"
        )


def spawn(name: str, target: Callable[..., object], *args: object) -> threading.Thread:
    thread = threading.Thread(target=target, args=args, name=f"evenkeel-{name}", daemon=True)
    thread.start()
    return thread


def in_parallel(name: str, work: Callable[[Item], object], items: Sequence[Item]) -> None:
    """Returns when all have been worked on."""

    def run(first: int) -> None:
        for item in items[first::_PARALLEL_MAX]:
            work(item)

    threads = [spawn(name, run, first) for first in range(1, min(len(items), _PARALLEL_MAX))]
    run(0)
    for thread in threads:
        thread.join()
