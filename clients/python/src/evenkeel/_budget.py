"""The rule for overload: after a refusal for it, a timeout or a late response, halve the bytes in flight.

A refused request has still sent its body. Retries of many would fill the connection, so that later attempts time out
unread, with an unknown outcome. A request that waits here has certainly not been applied.

This does no I/O and reads no clock. Threads may share it.
"""

import math
import threading
from collections import OrderedDict
from concurrent.futures import Future

from evenkeel._status import Code, Status

# What an attempt counts beside its request.
_OVERHEAD_BYTES = 1 << 10
_BYTES_MIN = 64 << 10
# The budget is lifted this long after the last halving. Without overload, slow attempts may be waiting for a leader,
# and must not delay those for other partitions.
_LIFT_SECONDS = 10


def too_late_at(queued_at: float, deadline: float) -> float:
    """From then on, a request that waits in any queue of the client is not sent."""
    return (queued_at + deadline) / 2


class Budget:
    """Each attempt has a ticket, which is any object. Every `enter` needs a `leave`, also if the wait is given up."""

    def __init__(self) -> None:
        self.limit, self._bytes = math.inf, 0
        self._halved_at = self.lifted_at = -math.inf
        # What each counts, and when it began.
        self.in_flight: dict[object, tuple[int, float]] = {}
        self._waiting: OrderedDict[object, tuple[int, Future[None]]] = OrderedDict()
        # The garbage collector may end an abandoned call in a thread that holds it.
        self._lock = threading.RLock()

    def enter(self, ticket: object, size: int, now: float) -> Future[None] | None:
        """Returns `None` if the attempt may begin, or else a future that is done once it may."""
        with self._lock:
            self._admit(now)
            if self._bytes < self.limit:
                self._begin(ticket, size + _OVERHEAD_BYTES, now)
                return None
            turn: Future[None] = Future()
            self._waiting[ticket] = size + _OVERHEAD_BYTES, turn
            return turn

    def leave(self, ticket: object, result: bytes | Status | None, now: float, *, is_late: bool = False) -> None:
        """An attempt that was abandoned has no result. A late one has used more than half of its time."""
        with self._lock:
            self._waiting.pop(ticket, None)
            count, began = self.in_flight.pop(ticket, (0, -math.inf))
            shows_overload = _shows_overload(result) if isinstance(result, Status) else is_late
            if isinstance(result, bytes) and not is_late:
                self.limit += count / 8
            elif shows_overload and began > self._halved_at and self._bytes > _BYTES_MIN:
                self.limit = max(min(self._bytes, self.limit) / 2, _BYTES_MIN)
                self._halved_at, self.lifted_at = now, now + _LIFT_SECONDS
            self._bytes -= count
            self._admit(now)

    def wake(self, now: float) -> None:
        """A waiter calls this at `lifted_at`, since no attempt may begin or end then."""
        with self._lock:
            self._admit(now)

    def _admit(self, now: float) -> None:
        if now >= self.lifted_at:
            self.limit = math.inf
        while self._waiting and self._bytes < self.limit:
            ticket, (count, turn) = self._waiting.popitem(last=False)
            self._begin(ticket, count, now)
            turn.set_result(None)

    def _begin(self, ticket: object, count: int, now: float) -> None:
        self.in_flight[ticket] = count, now
        self._bytes += count


def _shows_overload(status: Status) -> bool:
    return status.code == Code.DEADLINE_EXCEEDED or status.reason in ("BROKER_OVERLOADED", "TOO_MANY_IN_FLIGHT")
