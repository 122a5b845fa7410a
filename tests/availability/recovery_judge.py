"""Judges how a client has recovered from a backlog. README.md explains the tolerances."""

from dataclasses import dataclass

DRAIN_FACTOR = 1.5
DRAIN_MARGIN = 2
# Nobody can know in a burst what has become of the calls that are in flight at their deadline.
UNKNOWN_SHARE_OF_FIT = 0.1
SUCCESS_SHARE_OF_FIT = 0.7
REPEATED_SHARE_MAX = 0.05
ARRIVALS_PER_CALL_MAX = 2
MIB = 1 << 20
# Garbage collectors keep about twice what is in use. A waiting call has its value, its encoding and a stack or a task.
MEMORY_MARGIN = 64 * MIB
BYTES_PER_CALL = 16 << 10
COPIES_PER_VALUE = 4
# For the comparison with an earlier release.
EARLIER_SUCCESS_SHARE = 0.75


@dataclass(frozen=True)
class Outcome:
    """What has become of the puts of one row."""

    calls: int
    ok: int
    unknown: int
    # One of the errors.
    example: str
    value_bytes: int
    stored: int
    # Requests that have reached the gateway, and how many of them it has asked to have sent again.
    arrivals: int
    refusals: int
    # By how many bytes the program's peak has exceeded its memory before the load.
    growth: int

    def __str__(self):
        ended = f"{self.ok} ok, {self.unknown} unknown, {self.calls - self.ok - self.unknown} failed"
        arrivals = f"{self.arrivals / self.calls:.2f} arrivals a call ({self.refusals} refused)"
        return f"{ended}, {arrivals}, grew by {self.growth // MIB} MiB"

    def violations(self):
        """What no lack of CPU explains."""
        if self.ok <= self.stored <= self.ok + self.unknown:
            return []
        return [f"{self.ok} acknowledged and {self.unknown} unknown puts have left {self.stored} records"]

    def waste(self, waiting_calls):
        found = []
        repeated = self.arrivals - self.refusals - self.calls
        if repeated > REPEATED_SHARE_MAX * self.calls:
            found.append(f"sent {repeated} requests again that the gateway had not refused, for {self.calls} calls")
        elif self.arrivals > ARRIVALS_PER_CALL_MAX * self.calls:
            found.append(f"each request reached the gateway {self.arrivals / self.calls:.1f} times")
        allowed = MEMORY_MARGIN + waiting_calls * (BYTES_PER_CALL + COPIES_PER_VALUE * self.value_bytes)
        if self.growth > allowed:
            explained = f"{waiting_calls:.0f} waiting calls explain {allowed / MIB:.0f} MiB"
            found.append(f"grew by {self.growth // MIB} MiB, where {explained}")
        return found


@dataclass(frozen=True)
class Backlog:
    """A steady load through an outage that is shorter than its deadline. Rates are calls a second."""

    outcome: Outcome
    rate: float
    capacity: float
    outage: float
    # Seconds from the end of the outage until no call was late, or None if that has not happened in the time allowed.
    drained_after: float | None

    def __str__(self):
        drained = "not drained" if self.drained_after is None else f"drained in {self.drained_after:.1f} s"
        ideal = ideal_drain(self.rate, self.capacity, self.outage)
        return f"{self.rate:.0f} of {self.capacity:.0f} puts/s, {drained} (ideal {ideal:.1f} s), {self.outcome}"

    def shortfalls(self):
        found = []
        if failed := self.outcome.calls - self.outcome.ok:
            found.append(f"failed {failed} of {self.outcome.calls} calls, such as {self.outcome.example:.200}")
        allowed = allowed_drain(self.rate, self.capacity, self.outage)
        if self.drained_after is None or self.drained_after > allowed:
            found.append(f"still had a backlog {allowed:.1f} s after the outage")
        return found + self.outcome.waste(waiting_calls=self.rate * self.outage)

    def regressions(self, earlier):
        if earlier.shortfalls() or self.drained_after is None:
            return []
        if self.drained_after <= earlier.drained_after + DRAIN_MARGIN:
            return []
        return [f"drained its backlog in {self.drained_after:.1f} s, against {earlier.drained_after:.1f} s"]


def ideal_drain(rate, capacity, outage):
    """The seconds in which the spare capacity makes up for an outage."""
    return rate * outage / (capacity - rate)


def allowed_drain(rate, capacity, outage):
    return DRAIN_FACTOR * ideal_drain(rate, capacity, outage) + DRAIN_MARGIN


@dataclass(frozen=True)
class Burst:
    outcome: Outcome
    # How many calls the client can finish within their deadline.
    fit: int

    def __str__(self):
        return f"{self.outcome.calls} puts of which {self.fit} fit, {self.outcome}"

    def shortfalls(self):
        found = []
        if self.outcome.ok < SUCCESS_SHARE_OF_FIT * self.fit:
            found.append(f"only {self.outcome.ok} calls succeeded, where {self.fit} fit: {self.outcome.example:.200}")
        if self.outcome.unknown > UNKNOWN_SHARE_OF_FIT * self.fit:
            found.append(f"{self.outcome.unknown} calls ended as unknown, where {self.fit} fit")
        return found + self.outcome.waste(waiting_calls=self.outcome.calls)

    def regressions(self, earlier):
        ours, theirs = (min(burst.outcome.ok / burst.fit, 1) for burst in (self, earlier))
        if ours >= EARLIER_SUCCESS_SHARE * theirs:
            return []
        return [f"{ours:.0%} of the calls that fit succeeded, against {theirs:.0%}"]
