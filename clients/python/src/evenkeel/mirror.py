"""A local copy of a prefix that keeps itself up to date."""

import math
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

from evenkeel import errors
from evenkeel._calls import Wait, now
from evenkeel._copy import Copy
from evenkeel._gateways import Gateways
from evenkeel._handle import Handle
from evenkeel._home import Home
from evenkeel._operations import Operations
from evenkeel._threads import is_uwsgi_master, need_threads, spawn
from evenkeel.records import Data, Record
from evenkeel.watch import Watch

# uWSGI's master must fork without threads. There, a read lists again once the contents are this old.
_UNWATCHED_SECONDS = 1


class _Source(Protocol):
    _gateways: Gateways
    _operations: Operations


class Mirror(Copy, Handle):
    """Maps keys to records, without calls. It lists, watches, and lists again if it has missed changes.

    It lags behind the cluster, and keeps its last contents during an outage. If it cannot go on, as when its
    token is revoked, every read raises that error.

    In a forked child, the first read lists again. Until that succeeds, reads raise `Unavailable`, because the
    inherited contents may be of any age.
    """

    def __init__(self, store: _Source, prefix: Data) -> None:
        self._store = store
        # By process id.
        self._starting: dict[int, threading.Lock] = {}
        self._unavailable: errors.Unavailable | None = None
        self._start(prefix)

    def wait_for(self, holds: Callable[[Mirror], object], timeout: float | None = None) -> bool:
        """Waits until `holds(self)` is true. Returns `False` after `timeout` seconds, or once it is closed."""
        wait = Wait(timeout)
        while True:
            changed = self._current()
            with changed:
                is_over = changed.wait_for(lambda: self._is_closed or holds(self), wait.at_most(_UNWATCHED_SECONDS))
                if is_over or wait.left() == 0:
                    return bool(holds(self))

    def close(self) -> None:
        self._is_closed = True
        if self._home.is_here:
            self._watch.close()
            with self._changed:
                self._changed.notify_all()

    def _current(self) -> threading.Condition:
        if self._is_outdated():
            self._restart()
        return super()._current()

    def _restart(self) -> None:
        """Readers that wait for the same list share its outcome."""
        earlier = self._unavailable
        with self._starting.setdefault(os.getpid(), threading.Lock()):
            try:
                if self._is_outdated() and self._unavailable is earlier:
                    self._start(self._prefix)
                    self._unavailable = None
            except (errors.Unavailable, errors.Overloaded) as error:
                self._unavailable = errors.Unavailable(
                    f"this mirror is not current, because it was opened before a fork and cannot list again: {error}; "
                    "to keep its contents through an outage, read it once when each worker starts"
                )
            if self._unavailable and self._unavailable is not earlier:
                raise self._unavailable

    def _is_outdated(self) -> bool:
        return not self._is_closed and (not self._home.is_here or now() >= self._current_until)

    def _start(self, prefix: Data) -> None:
        need_threads("mirror")
        records = self._list(prefix)
        if not is_uwsgi_master():
            self._watch._feed.is_opening = True
            # If changes are gone already, `_follow` lists again.
            with suppress(errors.PositionNotAvailable):
                self._watch._read_until(lambda: not self._watch._feed.is_opening)
        super().__init__(prefix, records)
        if is_uwsgi_master():
            self._current_until = now() + _UNWATCHED_SECONDS
        else:
            self._current_until = math.inf
            spawn("mirror", self._follow, self._home)

    def _list(self, prefix: Data) -> dict[bytes, Record]:
        records, feed = self._store._gateways.run(self._store._operations.copy(prefix))
        self._watch = Watch(self._store._gateways, feed)
        return records

    def _follow(self, home: Home) -> None:
        """Under gevent this is a greenlet, which lives on in a forked child."""
        while home.is_here and not self._is_closed:
            try:
                if self._must_list:
                    self._replace(self._list(self._prefix))
                elif first := next(self._watch, None):
                    self._apply([first, *self._watch._feed.take_all()])
            except errors.EvenkeelError as error:
                if home.is_here:
                    time.sleep(self._failed(error))
