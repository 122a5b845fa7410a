"""After a refusal for overload, a client halves the bytes that it has in flight."""

import asyncio

from processes import until
from proxy import HOLD, overloaded
from stage import NO_TIMEOUTS, heavy_scenario

WRITES = 16
# Too large for the shared stream, so each attempt is a call.
VALUE = "v" * 66_000


@heavy_scenario
async def refusals_for_overload_halve_the_bytes_in_flight(stage):
    client, proxy = await stage.proxied_client(stateful=True, **NO_TIMEOUTS)
    keys = [f"{stage.name}/{number:02}" for number in range(WRITES)]
    refusal = proxy.inject(stage.name, overloaded())
    puts = [client.put(key=key, value=VALUE) for key in keys]

    async def never_refused():
        refused = [exchange.request for exchange in proxy.exchanges if exchange.is_replaced]
        return [key for key in keys if not any(key.encode() in request for request in refused)]

    await until(never_refused, lambda rest: not rest)
    refusal.end()
    hold = proxy.inject(stage.name, HOLD)
    await hold.struck.wait()
    # Each refusal has asked for a pause of a second, so all writes are due again after this.
    await asyncio.sleep(1.5)
    in_flight = sum(exchange.fault is hold for exchange in proxy.exchanges)
    # An attempt may begin just below the budget.
    assert in_flight <= WRITES // 2 + 1, f"{in_flight} of {WRITES} writes are in flight"
    hold.end()
    await asyncio.gather(*puts)
