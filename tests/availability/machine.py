"""Measures whether the machine has withheld CPU from the run. Nothing else excuses a result."""

import os
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

TICK_SECONDS = 0.1
TICKS_PER_INTERVAL = 10
CLOCK_TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
# Fields of /proc/PID/stat, counted from the one after the name.
_PARENT = slice(1, 2)
_CPU_TICKS = slice(11, 15)


@dataclass(frozen=True)
class Interval:
    """About a second."""

    # The longest that a sleeping thread of the runner has woken too late, in seconds.
    lateness: float
    # The share of all cores that other programs, or the hypervisor, have taken.
    foreign_share: float
    # How many of the run's threads have waited for a core, on average.
    waiting_threads: float


class Machine:
    """Has a thread of its own, so that a busy event loop does not count as a busy machine."""

    def __init__(self):
        self._intervals = []
        threading.Thread(target=self._measure, daemon=True).start()

    def since(self, moment):
        return [interval for ended, interval in self._intervals if ended > moment]

    def _measure(self):
        before = _Usage()
        while True:
            lateness = max(_oversleep() for _ in range(TICKS_PER_INTERVAL))
            now = _Usage()
            seconds = now.at - before.at
            foreign = (now.foreign_seconds - before.foreign_seconds) / os.cpu_count()
            waited = sum(total - before.waits.get(thread, total) for thread, total in now.waits.items())
            self._intervals.append((now.at, Interval(lateness, foreign / seconds, waited / seconds)))
            before = now


def _oversleep():
    began = time.monotonic()
    time.sleep(TICK_SECONDS)
    return time.monotonic() - began - TICK_SECONDS


class _Usage:
    """The kernel's counters at one moment. The run is this process and its children."""

    def __init__(self):
        children = [process for process in Path("/proc").glob("[0-9]*") if _stat(process, _PARENT) == os.getpid()]
        # These are read in quick succession, because whatever happens in between would count for the wrong side.
        while True:
            ours = os.times()
            self.at = time.monotonic()
            user, nice, system, _idle, _iowait, _irq, _softirq, steal = map(int, _words(Path("/proc/stat"))[1:9])
            ticks = user + nice + system + steal - sum(_stat(child, _CPU_TICKS) for child in children)
            # Otherwise a child has ended meanwhile, and its time may be in neither number.
            if os.times()[2:4] == ours[2:4]:
                break
        self.foreign_seconds = ticks / CLOCK_TICKS_PER_SECOND - sum(ours[:4])
        # For each of the run's threads, the seconds for which it has waited for a core.
        self.waits = {}
        for process in (Path("/proc/self"), *children):
            with suppress(OSError):
                for thread in (process / "task").iterdir():
                    self.waits[thread.name] = int(_words(thread / "schedstat")[1]) / 1e9


def _stat(process, fields):
    """The sum of those fields, or 0 if the process has ended."""
    try:
        return sum(map(int, (process / "stat").read_bytes().rpartition(b")")[2].split()[fields]))
    except OSError:
        return 0


def _words(file):
    return file.read_bytes().split()
