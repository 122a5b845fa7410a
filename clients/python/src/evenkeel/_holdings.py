"""The sessions and members that a client releases when it is closed, and the releases that it repeats."""

import logging
import time
import weakref
from collections.abc import Callable
from typing import Protocol

from evenkeel import errors
from evenkeel._calls import backoff
from evenkeel._home import Home, Lost
from evenkeel._threads import spawn

_log = logging.getLogger("evenkeel")
# Most releases that a client repeats for longer than its timeout.
_OVERDUE_MAX = 1024


class Holding(Protocol):
    """A session or a member."""

    # Set once it has given everything back, or given up.
    _over: Lost

    @property
    def _may_wait(self) -> bool: ...

    def _begin_close(self) -> None: ...


class _Release:
    """A release that outlives its handle."""

    _may_wait = True

    def __init__(self) -> None:
        self._over = Lost()

    def _begin_close(self) -> None:
        pass


class Holdings:
    """What a client has to release when it is closed."""

    def __init__(self) -> None:
        self._open: weakref.WeakValueDictionary[int, Holding] = weakref.WeakValueDictionary()
        self._is_closed = False
        self._has_given_up = False
        # A set, since a lock could be held while the process forks.
        self._overdue: set[object] = set()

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
        """It also waits for the releases that begin meanwhile. What takes too long expires instead."""
        self._is_closed = True
        deadline = time.monotonic() + timeout
        while holdings := self._unreleased():
            for holding in holdings:
                holding._begin_close()
            if not all(holding._over.wait(max(deadline - time.monotonic(), 0)) for holding in holdings):
                break
        self._has_given_up = True

    def persist(self, step: Callable[[], object]) -> None:
        """Repeats a step of a release until the cluster has answered it, or the client has closed.

        Time is no reason to give up, because no TTL runs in an outage. After a refusal, the lease is gone or expires.
        """
        this, failures = object(), 0
        # A greenlet lives on in a forked child.
        home = Home("release")
        try:
            while home.is_here and _is_unanswered(step) and not self._has_given_up:
                self._overdue.add(this)
                if not failures and len(self._overdue) > _OVERDUE_MAX:
                    _log.warning("too many releases are waiting for the cluster, so one is left to expire")
                    return
                failures += 1
                time.sleep(backoff(failures))
        finally:
            self._overdue.discard(this)

    def in_background(self, name: str, work: Callable[[], object]) -> Lost:
        """Runs a release for which closing the client waits. Returns the event of its end."""
        release = _Release()
        self._open[id(release)] = release

        def run() -> None:
            try:
                work()
            finally:
                release._over.set()

        spawn(name, run)
        return release._over

    def _unreleased(self) -> list[Holding]:
        holdings = [reference() for reference in self._open.valuerefs()]
        return [holding for holding in holdings if holding and not holding._over.is_set()]


def _is_unanswered(step: Callable[[], object]) -> bool:
    try:
        step()
    except errors.EvenkeelError as error:
        return isinstance(error, errors._PASSING)
    return False
