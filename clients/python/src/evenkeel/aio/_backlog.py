"""Calls that wait before their requests are built.

An event loop begins all tasks of a burst before it does any I/O. Building tens of thousands of requests would take their
whole deadline, so nothing would be sent. A call therefore builds its request only once the lane's queue is short.
"""

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from evenkeel._request_stream import is_too_late

# With so many requests in a lane's queue, a stream always has enough for its next message.
_QUEUED_MAX = 512


class _Waiter(NamedTuple):
    began: float
    deadline: float
    # Returns whether the caller was still waiting.
    wake: Callable[[], bool]


class Backlog:
    """Oldest first. It does no I/O, and reads no clock. `queued` is always the length of the lane's queue."""

    def __init__(self) -> None:
        self._waiters: deque[_Waiter] = deque()

    def must_wait(self, queued: int) -> bool:
        return bool(self._waiters) or queued >= _QUEUED_MAX

    def add(self, began: float, deadline: float, wake: Callable[[], bool]) -> None:
        self._waiters.append(_Waiter(began, deadline, wake))

    def admit(self, queued: int, now: float, latency: float) -> None:
        """Wakes as many as the queue has room for. Those that are too late wait for their deadlines, as in the lane."""
        while self._waiters and queued < _QUEUED_MAX:
            waiter = self._waiters.popleft()
            if not is_too_late(waiter.began, waiter.deadline, now, latency) and waiter.wake():
                queued += 1

    def admit_all(self) -> None:
        while self._waiters:
            self._waiters.popleft().wake()
