"""What a scenario works with."""

import asyncio
import hashlib
from contextlib import suppress

from adapter import Adapter, Failure, Handle, Unsupported
from cluster import Cluster
from processes import reserve_port, until
from proxy import Proxy

# A client's timeout where a scenario needs it to run out, and an outage that is much longer.
SHORT_TIMEOUT_MS = 3_000
OUTAGE_SECONDS = 10
# With these, no call and no attempt times out within a scenario.
NO_TIMEOUTS = {"timeout_ms": 600_000, "attempt_timeout_ms": 300_000}
# A TTL that a scenario outlasts, and one that it does not: what disappears within that was deleted.
# A holder renews after a third of its TTL, so the first survives a stall of 10 s.
TTL_MS = 18_000
LONG_TTL_MS = 280_000

SCENARIOS = {}
# The names of those that would take the CPU from the leases of others, or that a stall of a second would break.
HEAVY = set()


def scenario(function):
    SCENARIOS[function.__name__] = function
    return function


def heavy_scenario(function):
    """Registers a scenario that runs alone, after the others."""
    HEAVY.add(function.__name__)
    return scenario(function)


def scenario_for(heavy=False, **variants):
    """Registers a scenario for each variant, whose value becomes its second argument."""

    def register(function):
        for variant, value in variants.items():
            name = f"{function.__name__}[{variant}]"
            SCENARIOS[name] = lambda stage, value=value: function(stage, value)
            if heavy:
                HEAVY.add(name)

    return register


async def outlast_ttl():
    """Returns when a record with `TTL_MS` that nobody renews has gone."""
    await asyncio.sleep(TTL_MS / 1000 + 3)


async def persist(call):
    """Repeats a call that a short timeout may cut off on a busy machine."""

    async def attempt():
        try:
            return [await call()]
        except Failure as failure:
            if failure.kind not in ("unavailable", "unknown"):
                raise
            return failure

    return (await until(attempt, lambda result: isinstance(result, list)))[0]


class Stage:
    def __init__(self, name, cluster, adapter, cleanup):
        self.cluster, self.cleanup, self._root = cluster, cleanup, Handle(adapter)
        # A key, a prefix and a pool that no other scenario uses.
        self.name = "s" + hashlib.sha256(name.encode()).hexdigest()[:12]

    async def own_cluster(self, **options):
        """Leaves the shared cluster, for a scenario that would disturb the others."""
        self.cluster = await self.cleanup.enter_async_context(Cluster(self.cluster.binary, **options))

    async def proxy(self):
        proxy = Proxy(reserve_port(self.cleanup), self.cluster.port)
        await proxy.up()
        self.cleanup.callback(proxy.down)
        return proxy

    async def client(self, *gateways, timeout_ms=60_000, **fields):
        """A client of these addresses, or else of the gateway itself."""
        self.cleanup.push_async_callback(self._close_handles)
        fields = {"ca_file": self.cluster.ca_file, **fields}
        fields["token_file"] = str(fields.get("token_file", self.cluster.token_file))
        gateways = gateways or [f"127.0.0.1:{self.cluster.port}"]
        return await self._root.connect(gateways=gateways, timeout_ms=timeout_ms, **fields)

    async def client_of_variables(self, fields=None, launcher=(), **variables):
        """A client with no other settings than these, in a process of its own."""
        variables["XDG_CONFIG_HOME"] = str(self.cluster.folder)
        adapter = Adapter([*launcher, *self._root.adapter.command], self.cluster.binary, **variables)
        root = Handle(await self.cleanup.enter_async_context(adapter))
        return await root.connect(timeout_ms=60_000, **(fields or {}))

    async def language(self):
        return await self._root.language()

    async def proxied_client(self, **options):
        proxy = await self.proxy()
        return await self.client(proxy.address, **options), proxy

    async def _close_handles(self):
        while self._root.opened:
            with suppress(Failure, Unsupported, TimeoutError):
                await asyncio.wait_for(self._root.opened.pop().close(), 3)
