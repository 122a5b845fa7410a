"""A member of a pool: calls the application to load and unload shards."""

import inspect
import logging
from collections.abc import Callable
from contextvars import ContextVar
from typing import Self

from evenkeel._calls import LEASE_POLL_SECONDS, now
from evenkeel._gateways import Gateways
from evenkeel._home import Lost
from evenkeel._lease import Lease
from evenkeel._membership import Task, Token
from evenkeel._process import this_process
from evenkeel._threads import need_threads, spawn
from evenkeel.grant import Grant
from evenkeel.v1 import pools_pb2 as pb

Load = Callable[[Grant], object]
Unload = Callable[[Grant], bool | None]

_log = logging.getLogger("evenkeel")
_task: ContextVar[Task | None] = ContextVar("evenkeel_task", default=None)
# Once the lease has ended, no unload waits for another, up to this many.
_URGENT_UNLOADS_MAX = 1024
_ASYNC = "the blocking client cannot run async callbacks; use evenkeel.aio.Client"


class Member:
    """Runs in background threads until it leaves. See `Client.join`."""

    def __init__(
        self,
        gateways: Gateways,
        join: pb.JoinRequest,
        load: Load,
        unload: Unload,
        unload_time: float | None,
        workers: int,
    ) -> None:
        timeout = join.timeout_ms / 1000
        unload_time = timeout / 10 if unload_time is None else unload_time
        if not 0 <= unload_time <= timeout / 2:
            raise ValueError(f"unload_time={unload_time}: it must be from 0 to half of timeout={timeout}")
        if workers < 1:
            raise ValueError(f"workers={workers}: at least one thread must run the callbacks")
        if inspect.iscoroutinefunction(load) or inspect.iscoroutinefunction(unload):
            raise TypeError(_ASYNC)
        need_threads("member or lock")
        self._gateways = gateways
        self._load = load
        self._unload = unload
        self._workers = workers
        self._lease = Lease(gateways, join, unload_time)
        self._changed = self._lease.changed
        self._state = self._lease.state
        self._home = self._lease.home
        self._grants: dict[Token, Grant] = {}
        self._running: set[Task] = set()
        self._over = Lost()

    @property
    def id(self) -> str:
        """The member id. It is a new one after a lease has ended."""
        return self._lease.id

    @property
    def owned(self) -> list[Grant]:
        """The shards that are loaded, while the lease lasts."""
        self._home.check()
        with self._changed:
            loaded = (self._state.loaded & self._state.granted) - self._state.failed
            return [] if self._state.has_ended(now()) else [self._grants[grant] for grant in sorted(loaded)]

    def wait(self, timeout: float | None = None) -> bool:
        """Waits until the member has left, and returns whether it has. Raises what has stopped it, if anything."""
        self._check_wait(timeout)
        if (has_left := self._over.wait(timeout)) and self._lease.failure:
            raise self._lease.failure
        return has_left

    def leave(self, *, wait: bool = True) -> None:
        """Unloads and releases everything, and leaves the pool. In a callback it does not wait."""
        if self._home.is_here:
            self._lease.leave()
        if wait and self._may_wait:
            self.wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.leave()

    @property
    def _may_wait(self) -> bool:
        return self._home.is_here and _task.get() not in self._running

    def _begin_close(self) -> None:
        self.leave(wait=False)

    def _check_wait(self, timeout: float | None) -> None:
        self._home.check()
        if timeout is None and not self._may_wait:
            raise RuntimeError("a callback cannot wait for its own member, which waits for the callback")

    def _start(self, timeout: float) -> None:
        self._gateways.holdings.add(self)
        try:
            self._lease.start(timeout)
        except BaseException:
            spawn(self._lease.pool, self._withdraw)
            raise
        spawn(self._lease.pool, self._dispatch)

    def _withdraw(self) -> None:
        self._lease.withdraw(self.id, set())
        self._over.set()

    def _dispatch(self) -> None:
        """Gives each callback a thread. It ends the lease on time, even if the thread of the heartbeats hangs."""
        state = self._state
        with self._changed:
            while not self._lease.stopped and self._home.is_here:
                has_ended = state.has_ended(now())
                releases = len(state.released)
                loads = [task for task in self._running if task.load]
                if has_ended or state.leaving:
                    for running in self._running:
                        self._grants[running.grant].lost.set()
                may_unload = len(self._running) - len(loads) < (_URGENT_UNLOADS_MAX if has_ended else self._workers)
                task = state.next_task(now(), may_load=len(loads) < self._workers, may_unload=may_unload)
                if len(state.released) > releases:
                    self._changed.notify_all()
                if not task:
                    self._changed.wait(None if has_ended else min(state.lease_end - now(), LEASE_POLL_SECONDS))
                    continue
                if task.load:
                    self._grants[task.grant] = Grant(self._gateways, self._lease.pool, *task.grant)
                    self._grants[task.grant].lost = Lost(lambda: now() >= state.lease_end)
                elif not task.may_decline:
                    self._grants[task.grant].lost.set()
                self._running.add(task)
                spawn(self._lease.pool, self._work, task, self._grants[task.grant])
        this_process().settle()
        self._over.set()

    def _work(self, task: Task, grant: Grant) -> None:
        _task.set(task)
        grant.may_decline = declined = task.may_decline
        try:
            result = self._load(grant) if task.load else self._unload(grant)
            if inspect.iscoroutine(result):
                result.close()
                self._lease.fail(TypeError(_ASYNC))
            declined = result is False
        except BaseException as error:  # noqa: BLE001  # logged, or raised by `wait`
            self._raised(task, grant, error)
        with self._changed:
            self._running.remove(task)
            self._state.finish(task, declined=declined)
            if task.grant not in self._state.loaded:
                self._grants.pop(task.grant).lost.set()
            self._changed.notify_all()

    def _raised(self, task: Task, grant: Grant, error: BaseException) -> None:
        if not isinstance(error, Exception):
            self._lease.fail(error)
        elif task.load:
            with self._changed:
                self._state.failed.add(task.grant)
            if not grant.lost.is_set():
                _log.error("%r could not be loaded, and is handed on", grant, exc_info=error)
                self._lease.report(task.grant, error)
        elif task.may_decline or task.grant in self._state.failed:
            _log.error("%r could not be unloaded", grant, exc_info=error)
        else:
            # Its work may go on beside the next owner's, which only the end of the process can stop.
            self._lease.fail(error)
