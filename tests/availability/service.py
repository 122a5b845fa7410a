"""The load of one imagined service: steady bursts of calls, a lock and some watches."""

import asyncio
import itertools
import time
from collections import Counter
from dataclasses import dataclass

from cluster import EXPOSED, SHELTERED
from judge import Call, Observation
from processes import require, until

LOCK_TTL_MS = 10_000
# Time for a call to return after its deadline.
OVERDUE_SECONDS = 5


@dataclass(frozen=True)
class Load:
    # Each call is (operation, partition, bytes of its value).
    burst: tuple
    interval: float
    # The bursts go to the service's clients in turn. Each must get one within a second, or it may close its stream.
    clients: int = 1

    @property
    def judged(self):
        return [(op, partition, size) for op, partition, size in self.burst if partition in SHELTERED]


def _calls(partitions, op, size=0):
    return tuple((op, partition, size) for partition in partitions)


MIXED = Load(
    burst=(
        *_calls(EXPOSED, "put", 16_000),
        *_calls(EXPOSED, "increment"),
        *_calls(SHELTERED, "put", 2000),
        *_calls(SHELTERED, "get"),
        *_calls(SHELTERED, "increment"),
    ),
    interval=0.5,
)
# A client is at one gateway, so only many clients have shares.
MANY_READERS = Load(burst=3 * _calls(SHELTERED, "get") + _calls(SHELTERED[:1], "increment"), interval=0.27, clients=3)


class Service:
    """Makes all its calls through busy clients."""

    def __init__(self, program, cluster, name, deadline, load):
        self.deadline = deadline
        self.clients = [f"{name}-{number}" for number in range(load.clients)]
        self.exposed_calls = []
        self.calls = []
        self.is_paused = False
        self.violations = []
        self._program = program
        self._cluster = cluster
        self._name = name
        self._load = load
        self._increments = Counter()
        self._watches = {}
        self._lock = None
        self._rewritten = []
        self._in_flight = set()

    def _burst(self):
        return self._load.burst

    async def _ask(self, turn, op, key, number):
        return await self._program.ask(op, self.clients[turn % len(self.clients)], key, number)

    def _key(self, partition, kind, suffix=""):
        """Begins with the trial's name and the kind, so that one list reads those of all services."""
        trial, _, rest = self._name.partition("-")
        return self._cluster.key(partition, f"{trial}-{kind}-{rest}{suffix}")

    async def open(self, addresses):
        """Repeats what fails, because programs that start together can miss a short deadline."""
        value = self._key(SHELTERED[0], "value")
        for client in self.clients:
            connected = await self._program.ask("connect", client, ",".join(addresses), int(self.deadline * 1000))
            self._program.require_running()
            require(connected.outcome == "ok", f"a client: {connected.message}")
            await self._insist("put", client, itertools.repeat(value))
        for partition in SHELTERED + EXPOSED:
            await self._insist("put", self.clients[0], itertools.repeat(self._key(partition, "value")))

    async def open_watches(self):
        for partition in SHELTERED:
            key = self._key(partition, "ledger")
            self._watches[key] = await self._insist("watch", self.clients[0], itertools.repeat(key))

    async def take_lock(self):
        # An attempt that has failed may hold its key.
        keys = (self._key(SHELTERED[0], "lock", f"-{number}") for number in itertools.count())
        self._lock = await self._insist("lock", self.clients[0], keys, LOCK_TTL_MS)

    async def _insist(self, op, client, keys, number=0):
        async def attempt():
            request = await self._program.ask(op, client, next(keys), number)
            self._program.require_running()
            return request.outcome in (None, "ok") and request

        return await until(f"a {op} of {client}", attempt)

    async def offer(self, phase):
        """Runs until it is cancelled. The load is open: no burst waits for an earlier one."""
        first = time.monotonic() + phase * self._load.interval
        for turn in itertools.count():
            due = first + turn * self._load.interval
            await asyncio.sleep(due - time.monotonic())
            if self.is_paused:
                continue
            for op, partition, size in self._burst():
                task = asyncio.create_task(self._call(turn, op, partition, size))
                self._in_flight.add(task)
                task.add_done_callback(self._in_flight.remove)

    async def _call(self, turn, op, partition, size):
        key = self._key(partition, "ledger" if op == "increment" else "value")
        began = time.monotonic()
        try:
            async with asyncio.timeout(self.deadline + OVERDUE_SECONDS):
                request = await self._ask(turn, op, key, size)
            outcome = request.outcome
            error = None if outcome == "ok" else f"{outcome}: {request.message}"
        except TimeoutError:
            outcome = "unknown"
            error = f"still running {OVERDUE_SECONDS} s after its deadline"
        if op == "increment":
            self._increments[key, outcome] += 1
        calls = self.exposed_calls if partition in EXPOSED else self.calls
        calls.append(Call(began, time.monotonic() - began, error, partition))

    async def finish_calls(self):
        await asyncio.gather(*self._in_flight)

    async def send_markers(self):
        """Each client increments a text. Gateways count the refusals, and nothing else gets that status."""
        text = self._cluster.key(SHELTERED[0], "text")
        await asyncio.gather(*(self._program.ask("increment", client, text) for client in self.clients))

    def open_idle_watch(self, number):
        self._program.send("watch", self.clients[0], self._key(SHELTERED[0], "idle", f"-{number}"))

    async def give_up_and_rewrite(self, partition, number, patience_ms):
        """Returns whether the first put was cancelled, or None if the client cannot cancel."""
        key = self._key(partition, "rewritten", f"-{number}")
        first = await self._ask(0, "abandon", key, patience_ms)
        if first.outcome == "unsupported":
            return None
        second = await self._ask(0, "put", key, 1)
        if second.outcome == "ok":
            self._rewritten.append(key)
        return first.outcome == "cancelled" and second.outcome == "ok"

    def watches_lag(self, stored):
        return any(watch.progress["change"] < int(stored.get(key, 0)) for key, watch in self._watches.items())

    def observation(self, since, stored):
        """`stored` has the records as the HTTP API reads them."""
        violations = list(self.violations)
        for key in {key for key, _ in self._increments}:
            acknowledged = self._increments[key, "ok"]
            unknown = self._increments[key, "unknown"]
            applied = int(stored.get(key, 0))
            if not acknowledged <= applied <= acknowledged + unknown:
                violations.append(f"{acknowledged} acknowledged and {unknown} unknown increments add up to {applied}")
        for key, watch in self._watches.items():
            changes = int(stored.get(key, 0))
            if watch.progress["change"] != changes:
                violations.append(f"a watch delivered {watch.progress['change']} of {changes} changes {watch.message}")
        overwritten = sum(stored[key] == "abandoned" for key in self._rewritten)
        if overwritten:
            violations.append(f"{overwritten} of {len(self._rewritten)} cancelled puts have replaced the next put")
        return Observation(
            calls=[call for call in self.calls if call.start >= since],
            lost_lock=self._lock is not None and self._lock.outcome is not None,
            violations=violations,
        )


class Control(Service):
    """Makes the judged calls through the control's program, which has no locks and no watches."""

    def _burst(self):
        """A call to a sick partition would send the control to the next gateway, and is not judged."""
        return self._load.judged
