"""A client's own calls must not cost it its leases."""

import asyncio

from proxy import HOLD
from stage import TTL_MS, outlast_ttl, scenario_for

RENEWALS = {"/evenkeel.v3.Records/Renew", "/evenkeel.v1.Pools/Heartbeat"}


@scenario_for(on_a_spare_connection=True, without_a_new_connection=False)
async def a_busy_client_renews(stage, can_connect):
    client, proxy = await stage.proxied_client(stateful=True, timeout_ms=120_000)
    locks = [await client.lock_key(key=stage.name, ttl_ms=TTL_MS), await client.lock(name=stage.name, ttl_ms=TTL_MS)]
    # The asyncio client has one connection for leases and another for calls.
    await client.get(key=stage.name)
    if not can_connect:
        proxy.refuse_connections()
    fault, gets = proxy.inject("slow", HOLD), []
    # Apart, so that they do not all pause between two attempts at the same time.
    for _ in range(24):
        gets.append(client.get(key="slow"))
        await asyncio.sleep(0.1)
    await outlast_ttl()
    assert [await lock.lost() for lock in locks] == [False, False]
    busy = {exchange.connection for exchange in proxy.exchanges if b"slow" in exchange.request}
    elsewhere = {exchange.path for exchange in proxy.exchanges if exchange.connection not in busy}
    assert elsewhere >= RENEWALS or not can_connect
    fault.end()
    for get in gets:
        await get
