"""Only a gateway judges load."""

import asyncio

from processes import until
from proxy import HOLD, overloaded
from stage import NO_TIMEOUTS, heavy_scenario

WRITES = 16
# Too large for the shared stream, so each attempt is a call.
VALUE = "v" * 66_000


@heavy_scenario
async def refusals_for_some_keys_hold_up_no_other(stage):
    """As for a partition whose broker is overloaded."""
    client, proxy = await stage.proxied_client(stateful=True, **NO_TIMEOUTS)
    keys = [f"{stage.name}/slow/{number:02}" for number in range(WRITES)]
    refusal = proxy.inject("/slow/", overloaded())
    puts = [client.put(key=key, value=VALUE) for key in keys]

    async def lacking(has):
        requests = [exchange.request for exchange in proxy.exchanges if has(exchange)]
        return [key for key in keys if not any(key.encode() in request for request in requests)]

    await until(lambda: lacking(lambda exchange: exchange.is_replaced), lambda rest: not rest)
    refusal.end()
    hold = proxy.inject("/slow/", HOLD)
    await until(lambda: lacking(lambda exchange: exchange.fault is hold), lambda rest: not rest)
    await client.put(key=stage.name, value=VALUE)
    hold.end()
    await asyncio.gather(*puts)
