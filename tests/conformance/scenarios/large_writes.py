"""A refused write has still sent its body, so a client must not retry many large ones at once."""

import asyncio
import re

from proxy import overloaded
from stage import heavy_scenario

WRITES, SLOTS = 40, 32


@heavy_scenario
async def large_writes_wait_in_the_client_under_overload(stage):
    client, proxy = await stage.proxied_client(stateful=True, timeout_ms=120_000)

    def sent():
        return {key for exchange in proxy.exchanges for key in re.findall(rb"/refused-\d\d", exchange.request)}

    fault = proxy.inject("/refused", overloaded())
    # Its retries keep the client aware of the overload. The second one shows that a refusal has arrived.
    calls = [client.get(key=f"{stage.name}/refused")]
    while sum(exchange.is_replaced for exchange in proxy.exchanges) < 2:
        await asyncio.sleep(0.1)
    calls += [client.put(key=f"{stage.name}/refused-{index:02}", value="v" * 66_000) for index in range(WRITES)]
    # A client may count the get as well.
    while len(sent()) < SLOTS - 1:
        await asyncio.sleep(0.1)
    # Longer than a slow write keeps its slot without overload.
    await asyncio.sleep(3)
    assert len(sent()) <= SLOTS
    fault.end()
    for call in calls:
        await call
    assert len(sent()) == WRITES
