"""The rows of recovery. Each gives one client a backlog, and returns what `recovery_judge` needs."""

import asyncio
import itertools
import time

from judge import DEFAULT_DEADLINE
from network import bytes_uploaded, limited_link
from processes import require
from recovery_judge import Backlog, Burst, Outcome, allowed_drain
from service import OVERDUE_SECONDS

OUTAGE_SECONDS = 5
CALM_SECONDS = 1
TICK_SECONDS = 0.01
# A client has a backlog while one of its calls is older than this.
LATE_SECONDS = 0.75
VALUE_BYTES = 200
# Capacity is measured with so many groups of puts in flight.
GROUPS = 8
GROUP_PUTS = 128
# The JVM compiles meanwhile.
WARM_UP_SECONDS = 2
MEASURED_SECONDS = 2
LINK_BYTES_PER_SECOND = 10_000_000 // 8
# What TCP, TLS and HTTP/2 leave of a link, and what a put needs besides its value.
LINK_EFFICIENCY = 0.94
PUT_OVERHEAD_BYTES = 70
BURST_DEADLINE = 3

RECOVERY_ROWS = {}


def row(cause):
    RECOVERY_ROWS[cause.__name__] = cause
    return cause


@row
async def busy_and_paused(writer):
    return await _steady_load(writer, await writer.measure_capacity(), 0.5, VALUE_BYTES, _pause)


@row
async def busy_and_restarted(writer):
    return await _steady_load(writer, await writer.measure_capacity(), 0.5, VALUE_BYTES, _restart)


@row
async def slow_link_large(writer):
    return await _slow_link(writer, 100_000)


@row
async def slow_link_small(writer):
    return await _slow_link(writer, 1000)


@row
async def burst(writer):
    return await _burst(writer, times=1)


@row
async def burst_of_four(writer):
    return await _burst(writer, times=4)


async def _pause(writer):
    writer.cluster.pause_gateway()
    await asyncio.sleep(OUTAGE_SECONDS)
    writer.cluster.resume_gateway()


async def _restart(writer):
    await writer.count_arrivals()
    await writer.cluster.kill_gateway()
    await asyncio.sleep(OUTAGE_SECONDS)
    await writer.cluster.start_gateway()
    writer.forget_counters()


async def _slow_link(writer, value_bytes):
    capacity = LINK_EFFICIENCY * LINK_BYTES_PER_SECOND / (value_bytes + PUT_OVERHEAD_BYTES)
    async with limited_link(writer.cluster.address, LINK_BYTES_PER_SECOND):
        backlog = await _steady_load(writer, capacity, 0.6, value_bytes, _pause)
        require(await bytes_uploaded() >= backlog.outcome.ok * value_bytes, "the puts to cross the slow link")
    return backlog


async def _steady_load(writer, capacity, share, value_bytes, fault):
    rate = share * capacity
    await writer.begin(DEFAULT_DEADLINE, value_bytes)
    offer = asyncio.create_task(writer.offer(rate))
    try:
        await asyncio.sleep(CALM_SECONDS)
        began = time.monotonic()
        await fault(writer)
        returned = time.monotonic()
        outage = returned - began
        require(writer.delay() > LATE_SECONDS or writer.has_failed_calls(), "the outage to hold calls up")
        drained_after = await _await_drain(writer, returned, allowed_drain(rate, capacity, outage))
    finally:
        offer.cancel()
    return Backlog(await writer.end(), rate, capacity, outage, drained_after)


async def _await_drain(writer, returned, allowed):
    """The backlog is gone once no call has been late for a moment."""
    last_late = returned
    while (now := time.monotonic()) < last_late + CALM_SECONDS:
        if writer.delay() > LATE_SECONDS:
            last_late = now
        if last_late - returned > allowed:
            return None
        await asyncio.sleep(TICK_SECONDS)
    return last_late - returned


async def _burst(writer, times):
    capacity = await writer.measure_capacity()
    # A larger burst costs more to begin and to end, so an earlier release gets the same one.
    fit = writer.compared.fit if writer.compared else int(BURST_DEADLINE * capacity)
    await writer.begin(BURST_DEADLINE, VALUE_BYTES)
    for group in itertools.batched(range(times * fit), GROUP_PUTS, strict=False):
        writer.put(len(group))
    return Burst(await writer.end(), fit)


class Writer:
    """One program that puts new keys, a group at a time, through the only gateway."""

    def __init__(self, program, cluster, compared):
        self.cluster = cluster
        # For an earlier release's client, the result of the tested one in this row.
        self.compared = compared
        self._program = program

    async def _connect(self, client, deadline):
        connected = await self._program.ask("connect", client, self.cluster.address, deadline * 1000)
        self._program.require_running()
        require(connected.outcome == "ok", f"a client: {connected.message}")
        first = await self._program.ask("put", client, "first")
        require(first.outcome == "ok", f"a first put: {first.message}")

    async def measure_capacity(self):
        """The puts a second that the client and the servers manage together, with a bounded number in flight."""
        await self._connect("measured", DEFAULT_DEADLINE)
        numbers = itertools.count()
        first = time.monotonic() + WARM_UP_SECONDS
        ends = []

        async def keep_group_in_flight():
            while time.monotonic() < first + MEASURED_SECONDS:
                group = await self._program.ask("puts", "measured", f"measured/{next(numbers)}/", VALUE_BYTES, GROUP_PUTS)
                require(self._tally(group)[0] == GROUP_PUTS, f"puts to succeed without a fault: {group.message}")
                ends.append(time.monotonic())

        await asyncio.gather(*(keep_group_in_flight() for _ in range(GROUPS)))
        warm = [end for end in ends if end > first]
        return GROUP_PUTS * len(warm) / (warm[-1] - first)

    async def begin(self, deadline, value_bytes):
        """Opens the client that is judged."""
        self._value_bytes = value_bytes
        await self._connect("judged", deadline)
        # Each is (when it began, its request). Those before `_oldest` have ended.
        self._groups = []
        self._oldest = 0
        self._calls = 0
        self._arrivals = self._refusals = 0
        self._counters = await self.cluster.writes()
        self._memory = self._program.reset_peak_memory()

    def put(self, count):
        request = self._program.send("puts", "judged", f"judged/{len(self._groups)}/", self._value_bytes, count)
        self._groups.append((time.monotonic(), request))
        self._calls += count

    async def offer(self, rate):
        """Runs until it is cancelled. The load is open: no put waits for an earlier one."""
        began = time.monotonic()
        while True:
            if due := int(rate * (time.monotonic() - began)) - self._calls:
                self.put(due)
            await asyncio.sleep(TICK_SECONDS)

    def delay(self):
        """The age of the oldest call that has not ended."""
        while self._oldest < len(self._groups):
            began, request = self._groups[self._oldest]
            if request.outcome is None:
                return time.monotonic() - began
            self._oldest += 1
        return 0

    def has_failed_calls(self):
        return any(self._tally(request)[2] for _, request in self._groups if request.outcome)

    async def count_arrivals(self):
        arrivals, refusals = counters = await self.cluster.writes()
        self._arrivals += arrivals - self._counters[0]
        self._refusals += refusals - self._counters[1]
        self._counters = counters

    def forget_counters(self):
        """A gateway that has restarted counts from zero."""
        self._counters = (0, 0)

    async def end(self):
        """Waits for all calls. Those that outlast their deadline by far count as unknown."""
        # A program needs time to begin a burst, and each call's deadline counts from its own beginning.
        limit = time.monotonic() + DEFAULT_DEADLINE + OVERDUE_SECONDS
        while self.delay() and time.monotonic() < limit:
            await asyncio.sleep(TICK_SECONDS)
        self._program.require_running()
        growth = self._program.peak_memory() - self._memory
        tallies = [self._tally(request) for _, request in self._groups if request.outcome]
        ok, unknown, failures = (sum(tally[place] for tally in tallies) for place in range(3))
        overdue = self._calls - ok - failures
        errors = (tally[3] for tally in tallies if tally[2])
        example = "a call that is still running long after its deadline" if overdue else next(errors, "")
        await self.count_arrivals()
        stored = await self.cluster.count_records("judged/")
        return Outcome(
            calls=self._calls,
            ok=ok,
            unknown=unknown + overdue,
            example=example,
            value_bytes=self._value_bytes,
            stored=stored,
            arrivals=self._arrivals,
            refusals=self._refusals,
            growth=growth,
        )

    def _tally(self, group):
        """How many of its puts have succeeded, are unknown and have failed in any way, and one of their errors."""
        self._program.require_running()
        ok, unknown, failed, *example = group.message.split(" ", 3)
        return int(ok), int(unknown), int(unknown) + int(failed), "".join(example)
