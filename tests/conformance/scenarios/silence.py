"""A gateway whose machine falls silent, and those that only seem to.

No attempt times out here, so a second one shows that the client has found the gateway silent. No scenario asserts a speed.
"""

import asyncio
import itertools
import time

from processes import until
from proxy import HOLD
from stage import NO_TIMEOUTS, scenario, scenario_for

# A client needs less than a second to find a gateway silent.
SLOW_SECONDS = 2


class Scene:
    """A client with a proxy for each of its addresses."""

    @classmethod
    async def of(cls, stage, addresses=2):
        self = cls()
        self.name, self._numbers = stage.name, itertools.count()
        self.proxies = [await stage.proxy() for _ in range(addresses)]
        self.client = await stage.client(*(proxy.address for proxy in self.proxies), stateful=True, **NO_TIMEOUTS)
        return self

    async def write(self, held_seconds=0):
        """Returns the proxy of the write's only attempt."""
        key = f"{self.name}/{next(self._numbers)}/"
        faults = [proxy.inject(key, HOLD) for proxy in self.proxies if held_seconds]
        call = self.client.increment(key=key)
        if faults:
            assert await call.is_pending_after(held_seconds)
        for fault in faults:
            fault.end()
        assert await call == 1
        used = [proxy for proxy in self.proxies for _ in proxy.attempts(key)]
        assert len(used) == 1, f"{len(used)} attempts"
        return used[0]

    async def settle(self):
        """Returns the proxy that the client stays with.

        If its first stream is slow to open, it begins another, which may still take over just after the first write.
        """
        await self.write(held_seconds=0.5)
        return await self.write()


@scenario_for(two_addresses=2, one_address=1)
async def calls_leave_a_silent_machine_before_their_attempts_time_out(stage, addresses):
    scene = await Scene.of(stage, addresses)

    async def timed_write():
        began = time.monotonic()
        return await scene.write(), time.monotonic() - began

    await scene.client.watch(key=f"{stage.name}/earlier")
    # After a late response, a client allows its gateway a longer silence.
    kept, _ = await until(timed_write, lambda result: result[1] < 0.5)
    kept.cut_power()
    if addresses > 1:
        kept.refuse_connections()
    # Unanswered pings would close the connection only after a minute.
    puts = [scene.client.put(key=f"{stage.name}/put/{number}", value="v", if_absent=True) for number in range(12)]
    results = await asyncio.wait_for(asyncio.gather(scene.client.increment(key=stage.name), *puts), 50)
    assert results[0] == 1
    await scene.write()
    key = f"{stage.name}/later"
    await scene.client.watch(key=key)
    watches = [exchange for exchange in kept.exchanges if "Watch" in exchange.path and key.encode() in exchange.request]
    assert all(watch.connection.passes_close for watch in watches), "a new watch has tried the silent connection"


@scenario_for(two_addresses=2, one_address=1)
async def a_single_call_leaves_a_silent_machine_before_it_times_out(stage, addresses):
    scene = await Scene.of(stage, addresses)
    assert await scene.client.list(prefix=stage.name) == []
    for proxy in scene.proxies:
        proxy.cut_power()
    assert await asyncio.wait_for(scene.client.list(prefix=stage.name), 50) == []


@scenario
async def a_slow_gateway_gets_one_attempt(stage):
    scene = await Scene.of(stage)
    # On a new connection, and on one that has had a quick response.
    for seconds in (SLOW_SECONDS, 0, SLOW_SECONDS):
        await scene.write(seconds)


@scenario
async def a_distant_gateway_gets_one_attempt(stage):
    scene = await Scene.of(stage)
    for proxy in scene.proxies:
        proxy.latency = 0.4
    kept = await scene.settle()
    for other in set(scene.proxies) - {kept}:
        other.latency = 0
    assert [await scene.write(), await scene.write(2 * SLOW_SECONDS)] == [kept, kept]


@scenario
async def an_overloaded_gateway_gets_one_attempt(stage):
    """Its queue grows, and its progress waits in it too. The other gateway is idle."""
    scene = await Scene.of(stage)
    kept = await scene.settle()
    for seconds in (0.05, 0.1, 0.2, 0.4, 0.8):
        kept.latency = seconds
        assert await scene.write() is kept
