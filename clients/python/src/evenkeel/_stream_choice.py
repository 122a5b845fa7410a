"""When a connection gets a shared stream, and which stream a request takes. No I/O and no clock."""

import math
from collections.abc import Callable

from evenkeel._calls import Attempt
from evenkeel._shared_stream import SharedStream

# With so many gets and writes in flight, a client opens a stream.
_SHARING_ATTEMPTS = 8
# With so many, they wait for a stream that is opening, because a call for each would delay it.
_WAITING_ATTEMPTS = 32
# If a stream fails before it has had a result, the next begins no sooner than so long after it began.
# A proxy may pass none.
_PAUSE_SECONDS = 5


class StreamChoice:
    """The streams of one connection. Threads need a lock around `choose`."""

    def __init__(self) -> None:
        # Oldest first. Those before the last two are retired.
        self.streams: list[SharedStream] = []
        self._paused_until = -math.inf

    def choose(
        self, attempt: Attempt, in_flight: int, now: float, open_stream: Callable[[], SharedStream | None]
    ) -> SharedStream | None:
        """Returns `None` for a single call. `in_flight` counts the client's gets and writes, with this one."""
        self._forget_ended()
        current, opening = self._usable(attempt)
        if not opening and (not current or current.is_old(now)):
            may_open = in_flight >= _SHARING_ATTEMPTS and now >= self._paused_until
            if may_open and (opening := open_stream()):
                self.streams.append(opening)
            elif current:
                current.retire()
                return None
        if current:
            return current
        return opening if in_flight >= _WAITING_ATTEMPTS else None

    def end_silence(self) -> None:
        """A result of a retired stream counts too. Otherwise no new stream would last where every request is slow."""
        for stream in self.streams.copy():
            stream.end_silence()

    def _forget_ended(self) -> None:
        for stream in [stream for stream in self.streams if stream.is_over]:
            if stream.has_failed and not stream.had_result:
                self._paused_until = max(self._paused_until, stream.began + _PAUSE_SECONDS)
            self.streams.remove(stream)

    def _usable(self, attempt: Attempt) -> tuple[SharedStream | None, SharedStream | None]:
        """Returns the open stream and the one that is opening. Retires all others."""
        current: SharedStream | None = None
        opening: SharedStream | None = None
        for stream in reversed(self.streams):
            if stream.is_retired:
                continue
            if current or stream.metadata != attempt.metadata:
                stream.retire()
            elif stream.is_open:
                current = stream
            else:
                opening = stream
        return current, opening
