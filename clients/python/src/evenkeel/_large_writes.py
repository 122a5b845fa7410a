"""Holds back large writes while the cluster is overloaded. It does no I/O, and threads may share it.

A refused write has still sent its body. Retries of many large ones would fill the connection, so that later attempts time
out unread, with an unknown outcome. A write that waits here has certainly not been applied.
"""

from collections.abc import Callable, Generator

from evenkeel._status import Status

LARGE_BYTES = 64 << 10
_SLOTS = 32
# Large writes need a slot for so many seconds after a request was shed. At other times, slow ones may be waiting for a
# leader, and must not delay the writes to other partitions.
_OVERLOADED_SECONDS = 10
# A write that waits for a slot keeps half of its time for its attempts, but no more than this.
_RESERVE_SECONDS_MAX = 4
# A waiting write looks again after this long for each write ahead of it.
_SECONDS_PER_PLACE = 0.001


class LargeWrites:
    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._shed: tuple[float, Status] | None = None
        # The writes that have asked for a slot and not ended, in that order. The first ones have the slots.
        self._queue: dict[object, None] = {}

    def note(self, status: Status) -> None:
        if status.reason in ("BROKER_OVERLOADED", "TOO_MANY_IN_FLIGHT"):
            self._shed = self._now(), status

    def admit(self, write: object, size: int, deadline: float) -> Generator[float, None, None]:
        """Yields seconds to sleep until the write may be sent. Raises the last refusal if its deadline comes too near."""
        if size <= LARGE_BYTES or not self._shed or self._now() - self._shed[0] >= _OVERLOADED_SECONDS:
            return
        until = deadline - min((deadline - self._now()) / 2, _RESERVE_SECONDS_MAX)
        self._queue[write] = None
        while (place := list(self._queue).index(write)) >= _SLOTS:
            if (left := until - self._now()) <= 0:
                raise self._shed[1].refusal()
            yield min(place * _SECONDS_PER_PLACE, left)

    def leave(self, write: object) -> None:
        self._queue.pop(write, None)
