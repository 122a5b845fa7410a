"""Which gateway a client's calls begin at, and when it reviews that. No I/O and no clock; threads may share it."""

import math
import random

# A gateway where a call has succeeded so recently still works, whatever happens to another call.
_RECENT_SECONDS = 0.2
# The least and the greatest time between two reviews, and age of a shared stream.
_REVIEW_SECONDS = (10.0, 20.0)
# A client with one address replaces its connection once in so many reviews.
_REVIEWS_PER_REPLACEMENT = 20
# After each return that does not last, twice as many intervals pass before the next, up to this.
_INTERVALS_PER_RETURN_MAX = 16
# The first and the longest pause between two new connections to the address of an isolated gateway.
_SEARCH_PAUSE_SECONDS_MIN = 0.25
_SEARCH_PAUSE_SECONDS_MAX = 4


def review_interval() -> float:
    return random.uniform(*_REVIEW_SECONDS)


class GatewayChoice:
    """A gateway is an index into the client's addresses."""

    def __init__(self, count: int) -> None:
        # Each client has its own order, so that those of a failed gateway spread over the others.
        self.order = random.sample(range(count), count)
        self.current = self.order[0]
        self._succeeded_at: dict[int, float] = {}

    @property
    def has_succeeded(self) -> bool:
        return bool(self._succeeded_at)

    def following(self, gateway: int, steps: int = 1) -> int:
        return self.order[(self.order.index(gateway) + steps) % len(self.order)]

    def before_current(self) -> list[int]:
        return self.order[: self.order.index(self.current)]

    def succeeded(self, gateway: int, first: int, now: float) -> None:
        """`first` is the gateway where the call began."""
        self._succeeded_at[gateway] = now
        if gateway != first and self.current == first:
            self.current = gateway

    def failed(self, gateway: int, sent: float, now: float) -> bool:
        """Returns whether it leaves. It stays while other calls succeed there, since one partition may be the cause."""
        leaves = self._succeeded_at.get(gateway, -math.inf) < min(sent, now - _RECENT_SECONDS)
        if leaves:
            self.leave(gateway)
        return leaves

    def leave(self, gateway: int) -> None:
        if self.current == gateway:
            self.current = self.following(gateway)

    def return_to(self, gateway: int) -> None:
        """Failures may have taken the client to an even earlier gateway during the review."""
        if gateway in self.before_current():
            self.current = gateway


class Reviews:
    """The schedule of the reviews for one set of connections."""

    def __init__(self, choice: GatewayChoice, now: float) -> None:
        self._choice = choice
        self._due_at = now + review_interval()
        self._count = 0
        # Where the last review has taken the client.
        self._returned_to: int | None = None
        self._intervals_per_return = 1
        # The number of the first review that may return.
        self._returns_from = 0

    def passed(self, gateway: int) -> None:
        self._choice.return_to(gateway)
        self._returned_to = gateway

    def take_due(self, now: float) -> list[int]:
        """The gateways to try with a new connection, in order. Empty unless a review is due and has work."""
        if now < self._due_at:
            return []
        self._due_at = now + review_interval()
        self._count += 1
        # A gateway may pass the review and yet fail calls, so each return to it costs some.
        if self._returned_to is not None:
            doubled = min(2 * self._intervals_per_return, _INTERVALS_PER_RETURN_MAX)
            self._intervals_per_return = 1 if self._returned_to == self._choice.current else doubled
            self._returns_from = self._count - 1 + self._intervals_per_return
            self._returned_to = None
        if self._count < self._returns_from:
            return []
        if len(self._choice.order) == 1 and self._count % _REVIEWS_PER_REPLACEMENT == 0:
            return [self._choice.current]
        return self._choice.before_current()


class SearchBackoff:
    """Paces new connections to the address of an isolated gateway. All of a client's connections there search at once."""

    def __init__(self) -> None:
        self._pause = _SEARCH_PAUSE_SECONDS_MIN
        self._next_at = -math.inf

    def take_due(self, now: float) -> bool:
        """Returns whether to open a connection."""
        if now < self._next_at:
            return False
        # Nobody has asked for a while, so this is another outage.
        if now > self._next_at + _SEARCH_PAUSE_SECONDS_MAX:
            self.reset()
        self._next_at = now + self._pause * random.uniform(0.75, 1.25)
        self._pause = min(2 * self._pause, _SEARCH_PAUSE_SECONDS_MAX)
        return True

    def seconds_left(self, now: float) -> float:
        return max(self._next_at - now, 0)

    def reset(self) -> None:
        self._pause = _SEARCH_PAUSE_SECONDS_MIN
        self._next_at = -math.inf
