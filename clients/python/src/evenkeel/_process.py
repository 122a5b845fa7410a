"""Forks and threads.

Whatever a process inherits is checked against its id where it is used, because servers such as uWSGI fork without
Python's hooks.

grpcio resets itself in a child only if no thread was inside it at the fork. Otherwise the child shares its parent's
poller, and using it can hang or crash either of them. A child sees that in its copy of the parent's connections, and
refuses to connect. The hook before a fork guarantees nothing. It only makes that refusal rare.
"""

import os
import signal
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Protocol, TypeVar

import grpc

from evenkeel import errors
from evenkeel.v1.records_pb2 import RequestId

Item = TypeVar("Item")

# How long a fork waits for responses, and then for the threads whose calls it has ended.
_RESPONSE_SECONDS, _DRAIN_SECONDS = 0.5, 2
_PARALLEL_MAX = 64
_GEVENT_THREADS_MAX = 10_000
_cygrpc: Any = sys.modules["grpc._cython.cygrpc"]


class Connected(Protocol):
    uses: dict[Any, bool]

    def vacate(self) -> None: ...


class Process:
    """What all clients of one process share."""

    def __init__(self, parent: "Process | None") -> None:
        self.pid = os.getpid()
        # Kept, so that no finalizer touches what belongs to the parent.
        self._inherited = parent and (parent, list(parent.connections))
        self.children: dict[int, Process] = {}
        # Request ids that no write is using. A client id has one write in flight, so there are as many as there have
        # been concurrent writes. `pop` and `append` are atomic.
        self.idle_ids: list[RequestId] = []
        # Held to enter grpcio, and during a fork.
        self.entry = threading.RLock()
        self.connections: weakref.WeakSet[Connected] = weakref.WeakSet()
        # A thread of `grpc.aio` stays inside grpcio for as long as one of its objects exists.
        self.aio_objects: weakref.WeakSet[object] = weakref.WeakSet()
        self._unused_channel: grpc.Channel | None = None
        # Why grpcio cannot work here, and the remedy.
        self._problem: str | None = parent._problem_of_child() if parent else None

    def _problem_of_child(self) -> str | None:
        if self._unused_channel and os.getenv("GRPC_ENABLE_FORK_SUPPORT", "").lower() in ("0", "f", "false", "n", "no"):
            return "after GRPC_ENABLE_FORK_SUPPORT turned its fork support off; unset that variable"
        if self.aio_objects or self._uses():
            return (
                "while its parent had a call, watch, lock or evenkeel.aio client open; open those after the fork, "
                "run uWSGI with --lazy-apps, or start processes with multiprocessing's method spawn"
            )
        return self._problem

    @contextmanager
    def opening_channel(self) -> Iterator[None]:
        """Surrounds the creation of a channel, which must not yield to other greenlets."""
        if self._problem:
            raise errors.EvenkeelError(f"grpcio cannot work in this process, which was forked {self._problem}")
        if _is_under_gevent():
            # Each call that waits occupies a thread of this pool, which has ten. It starts them only on demand.
            pool = sys.modules["gevent"].get_hub().threadpool
            pool.maxsize = max(pool.maxsize, _GEVENT_THREADS_MAX)
        # After `init_gevent`, grpcio counts channels, and keeps a thread waiting while there are any. A child that
        # was forked during that wait hangs when it exits. The thread only runs call credentials, so ours go uncounted.
        counts, _cygrpc.g_gevent_activated = _grpcio_counts_channels(), False
        try:
            # grpcio shuts down in the background when its last channel closes, and a fork at that time hangs.
            self._unused_channel = self._unused_channel or grpc.insecure_channel("localhost")
            yield
        finally:
            _cygrpc.g_gevent_activated = counts

    def leave_grpcio(self) -> None:
        """Lets calls finish, and ends streams and long polls. The parent resumes them after the fork."""
        self.entry.acquire()
        _wait_while(lambda: any(self._uses()), _RESPONSE_SECONDS)
        for connection in list(self.connections):
            connection.vacate()
        _wait_while(self._uses, _DRAIN_SECONDS)

    def settle(self) -> None:
        """Follows the end of a stream or member. uWSGI may fork at any moment, and no hook would wait for its thread."""
        if is_uwsgi_master():
            _wait_while(self._uses, _RESPONSE_SECONDS)

    def _uses(self) -> list[bool]:
        return [is_brief for connection in self.connections for is_brief in connection.uses.copy().values()]


_process = Process(None)


def this_process() -> Process:
    global _process
    if (known := _process).pid != os.getpid():
        # With `setdefault`, all threads of a child agree on one.
        known = _process = known.children.setdefault(os.getpid(), Process(known))
    return known


def _await_poller() -> None:
    """In a new child on Linux, waits until the threads that grpcio has restarted are asleep.

    `subprocess` is about to close all descriptors, and a poller that starts after that aborts the child.
    """
    deadline = time.monotonic() + _DRAIN_SECONDS
    with suppress(OSError):
        others = [Path(f"/proc/self/task/{task}/stat") for task in os.listdir("/proc/self/task")[1:]]
        while any(b") S " not in stat.read_bytes() for stat in others) and time.monotonic() < deadline:
            # Under gevent, `time.sleep` would run the parent's greenlets here.
            signal.sigtimedwait([], 0.001)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=lambda: this_process().leave_grpcio(),
        after_in_parent=lambda: this_process().entry.release(),
        after_in_child=_await_poller,
    )


def _grpcio_counts_channels() -> bool:
    return getattr(_cygrpc, "g_gevent_activated", False)


def close_channel(channel: Any) -> None:
    """Does what `channel.close` does, but leaves grpcio's count of channels alone."""
    if _grpcio_counts_channels():
        channel._channel.close(_cygrpc.StatusCode.cancelled, "Channel closed!")
        _cygrpc.fork_unregister_channel(channel)
    else:
        channel.close()


def _wait_while(holds: Callable[[], object], seconds: float) -> None:
    deadline = time.monotonic() + seconds
    while holds() and time.monotonic() < deadline:
        time.sleep(0.001)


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


def _is_under_gevent() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return bool(monkey and monkey.is_module_patched("threading"))


def is_uwsgi_master() -> bool:
    """Whether this process is going to fork without Python's hooks. A thread that runs then can hang the child."""
    uwsgi: Any = sys.modules.get("uwsgi")
    return hasattr(uwsgi, "worker_id") and not uwsgi.worker_id() and not uwsgi.mule_id()


def need_threads(what: str) -> None:
    """Under gevent and eventlet a thread is a greenlet, and one that waits in grpcio stops all others."""
    if _is_under_gevent() and "grpc.experimental.gevent" not in sys.modules:
        problem = "under gevent; call grpc.experimental.gevent.init_gevent() first"
    elif (eventlet := sys.modules.get("eventlet.patcher")) and eventlet.is_monkey_patched("thread"):
        problem = "under eventlet, which grpcio does not support; use threads or gevent"
    elif not getattr(sys.modules.get("uwsgi"), "has_threads", True):
        problem = "under uWSGI without threads; pass --enable-threads"
    else:
        return
    raise errors.EvenkeelError(f"a {what} would hang {problem}")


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
