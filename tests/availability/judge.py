"""Compares what a busy client has seen with what its control has seen. README.md explains the tolerances."""

from collections import Counter
from dataclasses import dataclass, field
from statistics import median

SHORT_DEADLINE = 0.5
DEFAULT_DEADLINE = 15
# A client may lose this many times as much as the control, plus the row's grace.
LOSS_FACTOR = 1.25
SLOW_FACTOR = 3
SLOW_MARGIN = 0.2
SLOW_GRACE = 1
RECOVERY_SECONDS = 5
RECOVERY_WINDOW = 2
# A client leaves a silent machine after about 0.6 s. Behind a proxy, its first new stream may lead there again.
SILENCE_SECONDS_MAX = 1.2
# Later calls may be delayed by the machine's return instead.
SILENCE_WINDOW = 5
CONTROL_MEDIAN_MAX = 0.2
# Signs of a machine that lacks CPU. See `machine.Interval`.
LATENESS_MAX = 0.4
FOREIGN_SHARE_MAX = 0.25
WAITING_THREADS_MAX = 1


@dataclass(frozen=True)
class Call:
    start: float
    took: float
    error: str | None = None
    partition: int = 0


@dataclass(frozen=True)
class Observation:
    # Those to healthy partitions.
    calls: list
    lost_lock: bool = False
    # What is wrong whatever the control has seen.
    violations: list = field(default_factory=list)


@dataclass(frozen=True)
class Terms:
    """Times and losses are in seconds. A loss of 1 s is as many calls as the load makes in a second."""

    calls_per_second: float
    last_fault: float
    # What a busy client may lose more than the control, if it has a short deadline.
    grace: float
    # What the fault may cost the control.
    outage: float
    # If a machine falls silent: the partitions that keep their leader.
    unaffected: tuple = ()

    def loss(self, calls, is_lost):
        return sum(map(is_lost, calls)) / self.calls_per_second


def has_failed(call):
    return call.error is not None


def starvation(intervals):
    """Why the machine was too busy for a verdict, or None. A run that is its own only load has no excuse."""
    lateness = max((interval.lateness for interval in intervals), default=0)
    if lateness > LATENESS_MAX:
        return f"the runner woke {lateness:.1f} s late"
    shares = [one.foreign_share for one in intervals if one.waiting_threads > WAITING_THREADS_MAX]
    if crowded := [share for share in shares if share > FOREIGN_SHARE_MAX]:
        return f"other programs took up to {max(crowded):.0%} of the CPU in {len(crowded)} s in which the run waited for it"
    return None


def control_failures(control, terms, deadline):
    """Each way in which the servers or the proxy have served the control worse than the fault explains."""
    found = []
    loss = terms.loss(control.calls, has_failed)
    explained = terms.outage if deadline == SHORT_DEADLINE else 0
    if loss > explained:
        example = _commonest_error(control.calls)
        found.append(f"the control failed {loss:.2f} s of calls, where the fault explains {explained} s, such as {example}")
    usual = median(call.took for call in control.calls)
    if usual > CONTROL_MEDIAN_MAX:
        found.append(f"the control's median call took {usual:.2f} s")
    return found


def _commonest_error(calls):
    [(error, _)] = Counter(call.error for call in calls if has_failed(call)).most_common(1)
    return error[:200]


def own_failures(busy, terms, deadline):
    """What a client must achieve whatever the control has seen, if it gets enough CPU."""
    found = ["lost its lock"] if busy.lost_lock else []
    early = [call for call in busy.calls if call.start < terms.last_fault + SILENCE_WINDOW]
    longest = max((call.took for call in early if call.partition in terms.unaffected), default=0)
    if deadline == DEFAULT_DEADLINE and longest > SILENCE_SECONDS_MAX:
        found.append(f"the silent machine delayed a call to a partition with a leader by {longest:.1f} s")
    return found


def shortfalls(busy, control, terms, deadline):
    """Each way in which `busy` has done worse than `control`."""
    slow = SLOW_FACTOR * median(call.took for call in control.calls) + SLOW_MARGIN

    def is_bad(call):
        return has_failed(call) or call.took > slow

    found = []
    # No delay that a busy machine causes explains a failure after the default deadline.
    grace = terms.grace if deadline == SHORT_DEADLINE else 0
    ours, theirs = (terms.loss(one.calls, has_failed) for one in (busy, control))
    if ours > LOSS_FACTOR * theirs + grace:
        found.append(f"failed {ours:.2f} s of calls against {theirs:.2f} s, such as {_commonest_error(busy.calls)}")
    ours, theirs = (terms.loss(one.calls, is_bad) for one in (busy, control))
    if ours > LOSS_FACTOR * theirs + terms.grace + SLOW_GRACE:
        found.append(f"{ours:.1f} s of calls failed or took over {slow:.2f} s, against {theirs:.1f} s")
    ours = _recovery(busy.calls, terms, is_bad, bad_share=1 / 2)
    # A control has not recovered while a proxy still sends a third of its calls to the faulty gateway.
    theirs = _recovery(control.calls, terms, is_bad, bad_share=1 / 4)
    if ours > theirs + RECOVERY_SECONDS:
        found.append(f"was still in trouble {ours:.0f} s after the fault, against {theirs:.0f} s")
    return found


def _recovery(calls, terms, is_bad, bad_share):
    """From the last fault to the last bad call of the last window in which more than that share of the calls were bad."""
    windows = {}
    for call in calls:
        if call.start >= terms.last_fault:
            windows.setdefault((call.start - terms.last_fault) // RECOVERY_WINDOW, []).append(call)
    full = RECOVERY_WINDOW * terms.calls_per_second
    troubled = [window for window in windows.values() if sum(map(is_bad, window)) > full * bad_share]
    return max((call.start - terms.last_fault for window in troubled for call in window if is_bad(call)), default=0)
