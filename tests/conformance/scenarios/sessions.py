"""A session is lost if, and only if, it may be."""

import asyncio

from processes import until
from proxy import HOLD
from stage import LONG_TTL_MS, NO_TIMEOUTS, SHORT_TIMEOUT_MS, TTL_MS, outlast_ttl, persist, scenario, scenario_for

RENEW = "/evenkeel.v3.Records/Renew"


@scenario
async def a_session_keeps_its_records_until_it_is_closed(stage):
    client, proxy = await stage.proxied_client()
    session, keys = await client.session(ttl_ms=TTL_MS // 2), [f"{stage.name}/{number:02}" for number in range(40)]
    for some in (keys[at : at + 5] for at in range(0, len(keys), 5)):
        await asyncio.gather(*(session.put(key=key, value="v") for key in some))
    await session.put(key=keys[0], value="again")
    await session.delete(key=keys.pop())
    # One round trip for each partition would take longer than the TTL.
    proxy.latency = 0.45
    await outlast_ttl()
    found = await stage.cluster.keys(stage.name)
    assert not await session.lost(), "no renewal has succeeded in time"
    assert found == keys, "records have expired early"
    proxy.latency = 0
    await session.close()
    assert await stage.cluster.keys(stage.name) == []


@scenario
async def one_call_renews_a_session(stage):
    client, proxy = await stage.proxied_client()
    session, keys = await client.session(ttl_ms=TTL_MS), [f"{stage.name}/{number}" for number in range(8)]
    for key in keys:
        await session.put(key=key, value="v")
    proxy.exchanges.clear()
    await outlast_ttl()
    assert any(all(key.encode() in exchange.request for key in keys) for exchange in proxy.exchanges)


@scenario
async def a_slow_renewal_does_not_hold_up_the_next(stage):
    """Renewals begin after 12, 18 and 24 s."""
    client, proxy = await stage.proxied_client(**NO_TIMEOUTS)
    session = await client.session(ttl_ms=2 * TTL_MS)
    await session.put(key=stage.name, value="v")
    proxy.inject(RENEW, HOLD, times=2)

    async def count_renewals():
        return sum(exchange.path == RENEW for exchange in proxy.exchanges)

    await until(count_renewals, lambda count: count >= 3)
    assert not await session.lost()


@scenario
async def a_session_is_lost_before_its_records_expire(stage):
    client, proxy = await stage.proxied_client()
    session, empty = await client.session(ttl_ms=TTL_MS), await client.session(ttl_ms=TTL_MS)
    await session.put(key=stage.name, value="v")
    proxy.down()
    await until(lambda: stage.cluster.get(stage.name), lambda value: value is None)
    assert await session.lost() and not await empty.lost()
    await proxy.up()
    await session.put(key=stage.name, value="late").fails("refused", reason="FENCED")


@scenario
async def a_session_is_lost_to_another_writer_and_spares_its_record(stage):
    session = await (await stage.client()).session(ttl_ms=TTL_MS)
    await session.put(key=stage.name, value="mine")
    await stage.cluster.put(stage.name, "theirs")
    await until(session.lost)
    await session.close()
    assert await stage.cluster.get(stage.name) == "theirs"


@scenario_for(cancelled=True, unknown=False)
async def a_put_in_doubt_loses_no_session(stage, is_cancelled):
    client, proxy = await stage.proxied_client(timeout_ms=60_000 if is_cancelled else SHORT_TIMEOUT_MS)
    session, keys = await client.session(ttl_ms=TTL_MS), [f"{stage.name}/{key}" for key in "abc"]
    for key in keys[:2]:
        await persist(lambda key=key: session.put(key=key, value="first"))
    fault = proxy.inject("second", HOLD)
    puts = [session.put(key=key, value="second") for key in keys[1:]]
    for put, key in zip(puts, keys[1:], strict=True):
        await until(lambda key=key: stage.cluster.get(key), lambda value: value == "second")
        await (put.cancel() if is_cancelled else put.fails("unknown"))
    fault.end()
    await outlast_ttl()
    found = await stage.cluster.keys(stage.name)
    assert not await session.lost(), "no renewal has succeeded in time"
    assert found == keys, "records have expired early"


@scenario
async def closing_a_session_deletes_a_record_in_doubt(stage):
    client, proxy = await stage.proxied_client(timeout_ms=SHORT_TIMEOUT_MS * 2)
    session, fault = await client.session(ttl_ms=LONG_TTL_MS), proxy.inject("doubtful", HOLD)
    await session.put(key=stage.name, value="doubtful").fails("unknown")
    await until(lambda: stage.cluster.get(stage.name))
    fault.end()
    await session.close()
    await until(lambda: stage.cluster.get(stage.name), lambda value: value is None)


@scenario
async def a_session_is_lost_with_the_fence_of_its_client(stage):
    plain = await stage.client()
    first = await plain.lock(name=stage.name, ttl_ms=LONG_TTL_MS)
    session = await (await stage.client(fence=f"{stage.name}/0/{first.token}")).session(ttl_ms=TTL_MS)
    await session.put(key=stage.name, value="v")
    await first.close()
    await plain.lock(name=stage.name, ttl_ms=LONG_TTL_MS)
    await until(lambda: stage.cluster.get(stage.name), lambda value: value is None)
    assert await session.lost()
