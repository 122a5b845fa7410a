"""Locks and elections that are one record of a session."""

import logging
import threading
from functools import partial
from typing import Self

from evenkeel import errors
from evenkeel._calls import Steps, Wait, backoff, blocking
from evenkeel._gateways import Gateways, Stream
from evenkeel._home import Lost
from evenkeel._operations import Guard, Operations
from evenkeel._process import this_process
from evenkeel._session import Session
from evenkeel._store import Store
from evenkeel._streams import LeaderFeed
from evenkeel.records import Data, Leader, _TakeLock, to_bytes

_log = logging.getLogger("evenkeel")
# A waiter tries again after this long, even if it has observed nothing.
_OBSERVE_SECONDS = 60


class KeyLock(Store):
    """A lock that is a record. Its writes, to keys of that record's partition, raise `Fenced` once it has gone.

    A put of its own key changes only the value.
    """

    def __init__(self, session: Session, guard: Guard, token: int) -> None:
        super().__init__(session._gateways, session._operations.guarded(guard))
        self._session, self.lost, self.key, self.token = session, session.lost, guard.key, token
        # A forked child knows nothing of the lease, and relies on the guard.
        self._operations.leases += (lambda: not session._home.is_here or session._left() > 0,)

    @property
    def is_held(self) -> bool:
        return self._session._left() > 0

    def release(self) -> None:
        self._session.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()


class Leadership(KeyLock):
    """The key lock of an election's leader."""

    def proclaim(self, value: Data) -> None:
        """Changes the value that observers see. Raises `Fenced` if this process no longer leads."""
        self.update(self.key, value)

    def resign(self) -> None:
        self.release()


class Contender:
    """Waits for a key lock. Each session that it gives up deletes the record, if it turns out to have one."""

    def __init__(self, gateways: Gateways, operations: Operations, key: Data, value: Data, ttl: float) -> None:
        self._gateways, self._operations, self._take = gateways, operations, _TakeLock(key, value, ttl)
        self._key = to_bytes(key)
        self._leaders: Stream[Leader | None] | None = None
        # Ends the wait behind this process's other waiters.
        self._awake = threading.Event()

    def acquire[L: KeyLock](self, kind: type[L], wait: Wait) -> Steps[L]:
        failures = 0
        while True:
            session = Session(self._gateways, self._operations, self._take.ttl)
            lock = None
            try:
                if lock := (yield from self._contend(session, kind, wait)):
                    return lock
            except errors._PASSING as error:
                if wait.left() == 0:
                    raise
                _log.warning("still waiting for the lock %r: %s", self._key, error)
                # An attempt in doubt is settled first, so that they do not pile up in an outage.
                session._begin_close()
                if not (yield from blocking(partial(session._over.wait, wait.left()))):
                    raise
                failures += 1
                yield wait.at_most(backoff(failures))
            finally:
                if not lock:
                    session._begin_close()

    def _contend[L: KeyLock](self, session: Session, kind: type[L], wait: Wait) -> Steps[L | None]:
        """Returns `None` if the session was closed."""
        session.lost.listen(self._stop_observing)
        while not session._is_closed:
            try:
                written = yield from session._put(self._take, wait.for_call())
            except errors.PreconditionFailed:
                if wait.left() == 0:
                    raise wait.timed_out(self._take.key) from None
                yield from blocking(partial(self._await_vacancy, session.lost, wait))
                continue
            except errors.Fenced:
                if session._is_closed:
                    break
                raise
            if session._left() < self._take.ttl / 3:
                raise errors.Unavailable("the lock ran out as it was acquired; try again, or raise its ttl")
            assert written.revision is not None and written.token is not None
            return kind(session, Guard(self._key, written.revision), written.token)
        return None

    def _stop_observing(self) -> None:
        self._awake.set()
        if self._leaders:
            self._leaders.close()

    def _await_vacancy(self, lost: Lost, wait: Wait) -> None:
        """Returns early if the wait is over, or the session closed.

        One of a process's waiters observes the key at a time. Otherwise each release would make all of them try.
        """
        self._awake = threading.Event()
        name = (self._key, *self._gateways.calls.settings.addresses)
        with this_process().lock_waiters.joined(name, self._awake):
            if not lost.is_set() and self._awake.wait(wait.at_most(_OBSERVE_SECONDS)) and not lost.is_set():
                self._observe(lost, wait)

    def _observe(self, lost: Lost, wait: Wait) -> None:
        leaders = self._leaders = Stream(self._gateways, LeaderFeed(self._gateways.calls, self._key, any_record=True))
        timer = threading.Timer(wait.at_most(_OBSERVE_SECONDS), leaders.close)
        timer.daemon = True
        timer.start()
        try:
            with leaders:
                if not lost.is_set():
                    all(leaders)
        finally:
            timer.cancel()
