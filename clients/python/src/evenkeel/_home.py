"""Ties a handle to the process that has opened it. A forked child inherits the object, but not its threads."""

import os
import threading
from collections.abc import Callable
from contextlib import suppress

from evenkeel import errors


class Home:
    """The process in which a handle's threads or tasks run."""

    def __init__(self, what: str) -> None:
        self._what = what
        self._pid = os.getpid()

    @property
    def is_here(self) -> bool:
        return self._pid == os.getpid()

    def check(self) -> None:
        if not self.is_here:
            raise errors.EvenkeelError(f"this {self._what} stayed with process {self._pid}; open one after the fork")


class Lost(threading.Event):
    """Says that something is no longer held. A forked child holds nothing.

    `has_ended` reads the lease's clock. After a pause or a suspend, the thread that sets this is late.
    """

    def __init__(self, has_ended: Callable[[], bool] = lambda: False) -> None:
        super().__init__()
        self._has_ended = has_ended
        self._pid = os.getpid()
        self._listeners: list[Callable[[], object]] = []

    def is_set(self) -> bool:
        if self._pid != os.getpid() or super().is_set():
            return True
        if has_ended := self._has_ended():
            self.set()
        return has_ended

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
