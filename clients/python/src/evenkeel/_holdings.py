"""The sessions and members that a client releases when it is closed."""

import time
import weakref
from typing import Protocol

from evenkeel import errors
from evenkeel._home import Lost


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
        self._is_closed = True
        deadline = time.monotonic() + timeout
        holdings = self._unreleased()
        for holding in holdings:
            holding._begin_close()
        for holding in holdings:
            holding._over.wait(max(deadline - time.monotonic(), 0))

    def _unreleased(self) -> list[Holding]:
        holdings = [reference() for reference in self._open.valuerefs()]
        return [holding for holding in holdings if holding and not holding._over.is_set()]
