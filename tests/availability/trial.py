"""One row on one path: starts all clients, lets the row cause its fault, and collects what each has seen."""

import asyncio
import time
from collections import Counter
from contextlib import suppress

from cluster import EXPOSED, GATEWAYS, GRPC_PORT, HOSTS, SHELTERED
from judge import DEFAULT_DEADLINE, SHORT_DEADLINE, Terms
from network import Link, set_firewall
from processes import Broken, until
from program import Program
from proxies import PATHS, SHIPPED_STREAMS_MAX
from service import MIXED, Control, Service

DEADLINES = (SHORT_DEADLINE, DEFAULT_DEADLINE)
CONTROL = "control"
# Also lets a proxy forget the gateways that have refused it while the clients were gathered.
CALM_SECONDS = 2
WATCH_CATCH_UP_SECONDS = 15
# After a proxy's error, an earlier release's client makes single calls for 5 s, perhaps several times in a row.
STREAMS_WAIT_SECONDS = 45


class Trial:
    def __init__(self, name, cluster, path, commands, cleanup):
        """`commands` has the load program of each column, and of the control."""
        self.cluster = cluster
        self.proxy = PATHS[path](cluster) if PATHS[path] else None
        self.link = Link(cleanup)
        self.columns = [column for column in commands if column != CONTROL]
        # By column and deadline.
        self.services = {}
        self._name = name
        self._commands = commands
        self._cleanup = cleanup
        self._programs = []
        self._offers = []
        # Partitions whose calls a silent machine may delay only until the client has left it.
        self.unaffected = ()

    @property
    def busy(self):
        return [service for (column, _), service in self.services.items() if column != CONTROL]

    def services_of(self, column):
        return [self.services[column, deadline] for deadline in DEADLINES]

    async def begin(self, load=MIXED, gather_at=None, through_link=False, streams_max=SHIPPED_STREAMS_MAX):
        """Returns once every busy client uses its stream, and the load has been calm for a moment.

        With `gather_at`, all clients begin at that gateway. Otherwise most would miss the fault of one machine.
        """
        addresses = [f"{HOSTS[node]}:{GRPC_PORT}" for node in GATEWAYS]
        if self.proxy:
            await self.proxy.start(streams_max, self._cleanup)
            addresses = [self.proxy.address]
        if through_link:
            addresses = [await self.link.lead_to(address) for address in addresses]
        if gather_at is not None:
            await self.cluster.refuse_clients_except_at(gather_at)
        self._load = load
        await self._start_programs()
        await asyncio.gather(*(service.open(addresses) for service in self.services.values()))
        await asyncio.gather(*(service.open_watches() for service in self.busy))
        self._cleanup.callback(self._stop_load)
        for place, service in enumerate(self.services.values()):
            self._offers.append(asyncio.create_task(service.offer(phase=place / len(self.services))))
            # One program at a time, since each is slow at first. All at once, their single calls would take more TLS
            # handshakes of nginx than it can finish, and it closes the connection of each call that times out.
            if place % len(DEADLINES) == len(DEADLINES) - 1:
                await asyncio.sleep(load.interval)
        await until("the busy clients to use streams", self._all_use_streams, STREAMS_WAIT_SECONDS)
        # Not sooner, so that a lost lock is never due to the programs' start.
        await asyncio.gather(*(service.take_lock() for service in self.busy))
        await set_firewall()
        self.began = time.monotonic()
        await asyncio.sleep(CALM_SECONDS)
        self.note_fault()

    async def _start_programs(self):
        for number, (column, command) in enumerate(self._commands.items()):
            program = Program()
            log = self.cluster.folder / f"{self._name}-{column}.log"
            await program.start(command, log, self.cluster.secrets, self._cleanup)
            self._programs.append(program)
            kind = Control if column == CONTROL else Service
            for deadline in DEADLINES:
                name = f"{self._name}-{number}-{deadline}"
                self.services[column, deadline] = kind(program, self.cluster, name, deadline, self._load)

    async def _all_use_streams(self):
        counted = await self._count_markers(self.busy)
        streamed = sum(counted[node, True] for node in GATEWAYS)
        # Of many clients, a few are always between two streams. But no whole service may be missing.
        return streamed > (len(self.busy) - 1) * self._load.clients

    async def whereabouts(self, column):
        """How many of a column's clients each gateway serves, by the gateways' own counters."""
        counted = await self._count_markers(self.services_of(column))
        return Counter({node: counted[node, True] + counted[node, False] for node in GATEWAYS})

    async def _count_markers(self, services):
        before = await self.cluster.failed_preconditions()
        await asyncio.gather(*(service.send_markers() for service in services))
        return await self.cluster.failed_preconditions() - before

    def note_fault(self):
        """Recovery counts from the last such moment. The end of `begin` is the first."""
        self.last_fault = time.monotonic()

    def accuse(self, column, violation):
        self.services[column, DEFAULT_DEADLINE].violations.append(violation)

    def _stop_load(self):
        for offer in self._offers:
            offer.cancel()

    async def end(self, grace, outage):
        """Heals the cluster. Returns the terms of the verdict, and each service's observation."""
        self._stop_load()
        terms = Terms(len(self._load.judged) / self._load.interval, self.last_fault, grace, outage, self.unaffected)
        await self.cluster.heal()
        for service in self.services.values():
            await service.finish_calls()
        stored = {}

        async def watches_have_caught_up():
            # Reads again each time, because a write with an unknown outcome may still apply.
            for partition in SHELTERED + EXPOSED:
                for kind in ("ledger", "rewritten"):
                    stored.update(await self.cluster.values(self.cluster.key(partition, f"{self._name}-{kind}-")))
            return not any(service.watches_lag(stored) for service in self.services.values())

        # A watch that stays behind is a violation of its client.
        with suppress(Broken):
            await until("the watches", watches_have_caught_up, WATCH_CATCH_UP_SECONDS)
        for program in self._programs:
            program.require_running()
        return terms, {place: service.observation(self.began, stored) for place, service in self.services.items()}
