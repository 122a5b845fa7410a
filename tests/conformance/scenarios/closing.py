"""Cancelling calls, and closing handles and clients."""

from processes import until
from proxy import HOLD
from stage import LONG_TTL_MS, scenario, scenario_for

from .locks import LOCKS


@scenario
async def a_cancelled_wait_loses_no_change(stage):
    client = await stage.client()
    watch = await client.watch(prefix=stage.name)
    for value in "abc":
        change = watch.next()
        assert await change.is_pending_after(0.3)
        await change.cancel()
        await stage.cluster.put(stage.name, value)
        assert (await watch.next())["value"] == value


@scenario
async def a_cancelled_write_disturbs_no_other(stage):
    client, proxy = await stage.proxied_client()
    fault, keys = proxy.inject(stage.name, HOLD), [f"{stage.name}/{key}" for key in "ab"]
    cancelled, other = (client.increment(key=key) for key in keys)
    await until(lambda: stage.cluster.keys(stage.name), lambda found: found == keys)
    await cancelled.cancel()
    fault.end()
    assert await other == 1 and await client.increment(key=keys[0]) == 2


@scenario_for(**LOCKS)
async def a_cancelled_waiter_leaves_no_lock(stage, take):
    client, proxy = await stage.proxied_client()
    fault = proxy.inject(stage.name, HOLD)
    applied = take(client, stage.name)
    await fault.struck.wait()
    await applied.cancel()
    fault.end()
    holder = await take(client, stage.name, wait_ms=40_000)
    waiting = take(client, stage.name)
    assert await waiting.is_pending_after(1)
    await waiting.cancel()
    await holder.close()
    await take(client, stage.name, wait_ms=40_000)


@scenario_for(**LOCKS)
async def a_cancelled_release_still_releases(stage, take):
    client, proxy = await stage.proxied_client()
    lock = await take(client, stage.name)
    proxy.down()
    release = lock.close()
    if await release.is_pending_after(0.5):
        await release.cancel()
    await proxy.up()
    await take(client, stage.name, wait_ms=40_000)


@scenario
async def closing_a_client_ends_its_calls_with_errors(stage):
    client, proxy = await stage.proxied_client()
    await stage.cluster.put(f"{stage.name}.lock", "somebody", LONG_TTL_MS)
    change = (await client.watch(prefix=f"{stage.name}.quiet")).next()
    waiter = client.lock_key(key=f"{stage.name}.lock", ttl_ms=LONG_TTL_MS)
    fault = proxy.inject("unanswered", HOLD)
    write = client.put(key=stage.name, value="unanswered")
    await fault.struck.wait()
    await client.close()
    await write.fails("unknown")
    for call in (change, waiter, client.get(key=stage.name)):
        await call.fails("closed")


@scenario
async def closing_a_client_releases_what_it_holds(stage):
    client = await stage.client()
    session = await client.session(ttl_ms=LONG_TTL_MS)
    await session.put(key=f"{stage.name}.record", value="v")
    for name, take in LOCKS.items():
        await take(client, f"{stage.name}.{name}")
    await client.join(pool=stage.name, shards=1, ttl_ms=LONG_TTL_MS)
    await client.close()
    await until(lambda: stage.cluster.keys(stage.name), lambda keys: not keys)
    for pool in (stage.name, f"{stage.name}.pool_lock"):
        await until(lambda pool=pool: stage.cluster.members(pool), lambda members: not members)
