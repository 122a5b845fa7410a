"""What the clients of one process share, and what becomes of it in a fork.

Whatever a process inherits is checked against its id where it is used, because servers such as uWSGI fork without
Python's hooks.

grpcio resets itself in a child only if no thread was inside it at the fork. Otherwise the child shares its parent's
poller, and using it can hang or crash either of them. A child sees that in its copy of the parent's connections, and
refuses to connect. The hook before a fork makes that refusal rare: without it, a parent with an open mirror, watch or
lock could not fork a child that uses the client.

Not even an idle connection may cross a fork. grpcio restarts its threads in the child before it closes the inherited
sockets. Work that was queued at the fork can then read from the parent's connection or write to it, which corrupts it.
"""

import os
import signal
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Protocol

import grpc

from evenkeel import errors
from evenkeel._grpcio_private import check_channel, uncounted_channels
from evenkeel._request_ids import RequestId
from evenkeel._threads import enlarge_gevent_pool, has_other_threads, is_uwsgi_master
from evenkeel._wait_queues import WaitQueues

# How long a fork waits for responses. After an earlier fork, a call has to connect first, which takes four round trips
# with TLS, and five if it opens a stream. This is the default timeout of a single call's attempt, so a renewal that
# succeeds without forks also does among them.
_RESPONSE_SECONDS = 2
# How long it then waits for the threads whose calls it has ended.
_DRAIN_SECONDS = 2
# How long uWSGI's master waits for the threads of a handle that it has closed.
_SETTLE_SECONDS = 0.5


# Whether something in flight will end soon by itself. For a shared stream, that depends on whether a caller waits.
type IsBrief = bool | Callable[[], bool]


class Connected(Protocol):
    uses: dict[Any, IsBrief]

    def vacate(self) -> None: ...


class Process:
    """What all clients of one process share."""

    def __init__(self, parent: Process | None) -> None:
        self.pid = os.getpid()
        # Kept, so that no finalizer touches what belongs to the parent.
        self._inherited = parent and (parent, list(parent.connections))
        self.children: dict[int, Process] = {}
        # Request ids that no write is using. A client id has one write in flight, so there are as many as there have
        # been concurrent writes. `pop` and `append` are atomic.
        self.idle_ids: list[RequestId] = []
        self.lock_waiters = WaitQueues()
        # Held to enter grpcio, and during a fork.
        self.entry = threading.RLock()
        self.connections: weakref.WeakSet[Connected] = weakref.WeakSet()
        # A thread of `grpc.aio` stays inside grpcio for as long as one of its objects exists.
        self.aio_objects: weakref.WeakSet[object] = weakref.WeakSet()
        self._unused_channel: grpc.Channel | None = parent._unused_channel if parent else None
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
        enlarge_gevent_pool()
        with uncounted_channels():
            if not self._unused_channel:
                # grpcio shuts down in the background when its last channel closes, and a fork at that time hangs.
                self._unused_channel = grpc.insecure_channel("localhost")
                # With GRPC_ENABLE_FORK_SUPPORT=true, grpcio has just registered a hook that stops its threads, which
                # ours needs to end the calls. The hook that was registered last runs first.
                _register_hooks()
            check_channel(self._unused_channel)
            yield

    def leave_grpcio(self) -> None:
        """Lets calls finish, and closes the connections. The parent resumes its streams and long polls after the fork."""
        # Otherwise a watch could resume before the fork.
        self.entry.acquire()
        # Otherwise forks in a row would end every attempt of a call.
        _wait_while(lambda: any(use() if callable(use) else use for use in self._uses()), _RESPONSE_SECONDS)
        for connection in list(self.connections):
            connection.vacate()
        # The threads whose calls have ended are still inside grpcio.
        _wait_while(self._uses, _DRAIN_SECONDS)

    def resume(self) -> None:
        # Hooks that were registered during this fork have not acquired it.
        with suppress(RuntimeError):
            self.entry.release()

    def settle(self) -> None:
        """Follows the end of a stream or member. uWSGI may fork at any moment, and no hook would wait for its thread."""
        if is_uwsgi_master():
            _wait_while(lambda: self._uses() or has_other_threads(), _SETTLE_SECONDS)
            with self.entry:
                self._close_idle()

    def end_use(self, connection: Connected, use: object) -> None:
        """uWSGI's master keeps no idle connection, because no hook would close it before a fork."""
        if not is_uwsgi_master():
            # Without `entry`, whose holder may be waiting for this.
            connection.uses.pop(use, None)
            return
        with self.entry:
            connection.uses.pop(use, None)
            self._close_idle()

    def _close_idle(self) -> None:
        for connection in list(self.connections):
            if not connection.uses:
                connection.vacate()

    def _uses(self) -> list[IsBrief]:
        return [is_brief for connection in self.connections for is_brief in connection.uses.copy().values()]


_process = Process(None)


def this_process() -> Process:
    global _process
    known = _process
    if known.pid != os.getpid():
        # With `setdefault`, all threads of a child agree on one.
        known = known.children.setdefault(os.getpid(), Process(known))
        _process = known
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


def _register_hooks() -> None:
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(
            before=lambda: this_process().leave_grpcio(),
            after_in_parent=lambda: this_process().resume(),
            after_in_child=_await_poller,
        )


_register_hooks()


def _wait_while(holds: Callable[[], object], seconds: float) -> None:
    deadline = time.monotonic() + seconds
    while holds() and time.monotonic() < deadline:
        time.sleep(0.001)
