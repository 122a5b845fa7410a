"""Only a gateway judges load."""

import asyncio

from processes import until
from proxy import HOLD, overloaded
from stage import NO_TIMEOUTS, heavy_scenario, scenario_for

WRITES = 16


@scenario_for(heavy=True, small="v", large="v" * 66_000)
async def refusals_for_some_keys_hold_up_no_other(stage, value):
    """As for a partition whose broker is overloaded."""
    client, proxy = await stage.proxied_client(stateful=True, **NO_TIMEOUTS)
    keys = [f"{stage.name}/slow/{number:02}" for number in range(WRITES)]
    refusal = proxy.inject("/slow/", overloaded())
    puts = [client.put(key=key, value=value) for key in keys]

    async def are_all_retried():
        return all(len(proxy.attempts(key)) > 1 for key in keys)

    async def count_held():
        return len(hold.held)

    await until(are_all_retried)
    refusal.end()
    hold = proxy.inject("/slow/", HOLD)
    await until(count_held, lambda count: count > WRITES // 2)
    await client.put(key=stage.name, value=value)
    hold.end()
    await asyncio.gather(*puts)


@heavy_scenario
async def a_backlog_waits_in_the_client_and_is_sent_once(stage):
    client, proxy = await stage.proxied_client(stateful=True, **NO_TIMEOUTS)
    proxy.window_max = 10
    await client.put(key=stage.name, value="v")
    proxy.refuse_connections()
    proxy.stall(4)
    keys = [f"{stage.name}/{number:03}" for number in range(200)]
    puts = asyncio.gather(*(client.put(key=key, value="v") for key in keys))
    await asyncio.sleep(2)
    assert 0 < len(proxy.attempts(f"{stage.name}/")) <= proxy.window_max
    await puts
    assert [len(proxy.attempts(key)) for key in keys] == [1] * len(keys)
