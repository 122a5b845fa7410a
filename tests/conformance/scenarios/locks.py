"""What pool locks, key locks and leaderships have in common, and their fences."""

import asyncio

import streamed
from processes import until
from proxy import DISCONNECT, HOLD
from stage import LONG_TTL_MS, OUTAGE_SECONDS, SHORT_TIMEOUT_MS, TTL_MS, outlast_ttl, scenario, scenario_for


def pool_lock(client, name, ttl_ms=LONG_TTL_MS, **options):
    return client.lock(name=name, ttl_ms=ttl_ms, **options)


def key_lock(client, name, ttl_ms=LONG_TTL_MS, **options):
    return client.lock_key(key=name, ttl_ms=ttl_ms, **options)


def election(client, name, ttl_ms=LONG_TTL_MS, **options):
    return client.campaign(key=name, value="candidate", ttl_ms=ttl_ms, **options)


RECORD_LOCKS = {"key_lock": key_lock, "election": election}
LOCKS = {"pool_lock": pool_lock, **RECORD_LOCKS}


@scenario_for(**LOCKS)
async def a_lock_has_one_holder_for_longer_than_its_ttl(stage, take):
    client = await stage.client()
    first = await take(client, stage.name, TTL_MS, wait_ms=30_000)
    waiter = take(client, stage.name)
    await outlast_ttl()
    assert not await first.lost() and await waiter.is_pending_after(0)
    for wait_ms in (0, 500):
        # On a busy machine, so short a wait may end without a response.
        await until(
            lambda wait_ms=wait_ms: take(client, stage.name, wait_ms=wait_ms).fails(
                "timeout", "unavailable", "unknown"
            ),
            lambda failure: failure.kind == "timeout",
        )
    await first.close()
    assert await first.lost() and (await waiter).token > first.token


@scenario_for(**LOCKS)
async def a_holder_that_is_cut_off_knows_it_and_is_fenced(stage, take):
    (near, proxy), name = await stage.proxied_client(), f"{stage.name}.lock"
    await stage.cluster.colocate(stage.name)
    first = await take(near, name, TTL_MS)
    await first.put(key=stage.name, value="first")
    proxy.down()
    second = await take(await stage.client(), name)
    assert await first.lost()
    await proxy.up()
    await first.put(key=stage.name, value="late").fails("refused", reason="FENCED")
    assert (await second.get(key=stage.name))["value"] == "first"


@scenario
async def a_pool_lock_that_has_ended_is_fenced_without_a_next_holder(stage):
    client, proxy = await stage.proxied_client(stateful=True)
    released, lost = await pool_lock(client, stage.name), await pool_lock(client, f"{stage.name}.lost", TTL_MS)
    session = await released.session(ttl_ms=LONG_TTL_MS)
    await session.put(key=stage.name, value="in time")
    await released.close()
    await session.put(key=stage.name, value="late").fails("refused", reason="FENCED")
    await session.close()
    proxy.down()
    await until(lost.lost)
    await proxy.up()
    for lock in (released, lost):
        await lock.put(key=stage.name, value="late").fails("refused", reason="FENCED")
        await lock.increment(key=stage.name).fails("refused", reason="FENCED")
    assert await stage.cluster.get(stage.name) is None


@scenario_for(**RECORD_LOCKS)
async def a_lost_lock_is_fenced_while_its_record_lasts(stage, take):
    client, proxy = await stage.proxied_client(stateful=True)
    lock = await take(client, stage.name, TTL_MS)
    # The renewals are applied, but the holder does not learn of that.
    fault = proxy.inject("Records/Renew", HOLD)
    await until(lock.lost)
    fault.end()
    await lock.put(key=stage.name, value="late").fails("refused", reason="FENCED")
    assert await stage.cluster.get(stage.name) != "late"


@scenario
async def a_waiter_that_is_fenced_as_it_acquires_waits_on(stage):
    client, proxy = await stage.proxied_client()
    fault = proxy.inject("RaiseFence", HOLD)
    waiter = pool_lock(client, stage.name, TTL_MS)
    await fault.struck.wait()
    proxy.down()
    holder = await pool_lock(await stage.client(), stage.name)
    fault.end()
    await proxy.up()
    await holder.close()
    assert (await waiter).token > holder.token


@scenario
async def errors_through_a_key_lock_number_the_callers_operations(stage):
    await stage.cluster.colocate(stage.name)
    lock = await key_lock(await stage.client(), f"{stage.name}.lock")
    await lock.put(key=stage.name, value="text")
    assert "operation 0:" in (await lock.increment(key=stage.name).fails("refused")).message
    puts = [{"put": {"key": key, "value": "v"}} for key in (stage.name, stage.name * 1000)]
    assert "operations[1].key" in (await lock.batch(operations=puts).fails("refused", "other")).message


@scenario_for(**LOCKS)
async def a_lock_has_the_calls_of_its_client(stage, take):
    key = f"{stage.name}.count"
    await stage.cluster.colocate(stage.name)
    lock = await take(await stage.client(), f"{stage.name}.lock")
    watch = await lock.watch(prefix=key)
    await lock.put(key=key, value="1", ttl_ms=LONG_TTL_MS)
    assert await lock.increment(key=key) == 2
    await lock.touch(key=key)
    assert await lock.list(prefix=key) == await lock.batch(operations=[{"get": {"key": key}}])
    await lock.delete(key=key)
    assert [(await watch.next())["deleted"] for _ in range(3)] == [False, False, True]


@scenario_for(**LOCKS)
async def waiters_outlast_an_outage(stage, take):
    holder = await take(await stage.client(), stage.name)
    client, proxy = await stage.proxied_client(timeout_ms=SHORT_TIMEOUT_MS)
    early = take(client, stage.name, TTL_MS)
    assert await early.is_pending_after(4)
    proxy.down()
    late = take(client, f"{stage.name}.free", TTL_MS)
    # A waiter may look at the lock only every 10 s.
    assert await early.is_pending_after(OUTAGE_SECONDS * 2) and await late.is_pending_after(0)
    await proxy.up()
    await holder.close()
    assert not await (await early).lost() and not await (await late).lost()


@scenario
async def waiters_outlast_a_broker_that_is_down(stage):
    await stage.own_cluster()
    await stage.cluster.put("lock", "somebody", LONG_TTL_MS)
    client = await stage.client(timeout_ms=SHORT_TIMEOUT_MS)
    early = key_lock(client, "lock", TTL_MS)
    assert await early.is_pending_after(2)
    await stage.cluster.kill("broker")
    late = [key_lock(client, "free", TTL_MS), pool_lock(client, "free", TTL_MS)]
    assert await early.is_pending_after(OUTAGE_SECONDS * 2)
    await stage.cluster.start("broker")
    await stage.cluster.wait_until_ready()
    await stage.cluster.delete("lock")
    await asyncio.gather(early, *late)


@scenario_for(**LOCKS)
async def a_wait_ends_behind_a_silent_gateway(stage, take):
    client, proxy = await stage.proxied_client(timeout_ms=600_000)
    proxy.is_silent = True
    await asyncio.wait_for(take(client, stage.name, wait_ms=500).fails("unavailable", "unknown", "timeout"), 30)


@scenario_for(**LOCKS)
async def a_single_try_gets_as_long_as_any_call(stage, take):
    client, proxy = await stage.proxied_client()
    fault = proxy.inject(stage.name, HOLD)
    attempt = take(client, stage.name, wait_ms=0)
    assert await attempt.is_pending_after(3.5)
    fault.end()
    assert not await (await attempt).lost()


@scenario_for(**LOCKS)
async def a_lock_is_acquired_although_the_response_is_lost(stage, take):
    client, proxy = await stage.proxied_client()
    proxy.inject(stage.name, DISCONNECT, times=2)
    await (await take(client, stage.name, wait_ms=40_000)).close()
    await take(client, stage.name, wait_ms=40_000)


@scenario_for(**LOCKS)
async def a_waiter_that_gives_up_in_doubt_leaves_no_lock(stage, take):
    client, proxy = await stage.proxied_client()
    await client.get(key="connects")
    fault = proxy.inject(stage.name, HOLD)
    await take(client, stage.name, wait_ms=3_000).fails("unavailable", "unknown", "timeout")
    await fault.struck.wait()
    fault.end()
    await take(await stage.client(), stage.name, wait_ms=40_000)


@scenario_for(**RECORD_LOCKS)
async def a_write_to_its_own_key_keeps_a_lock_as_it_is(stage, take):
    client = await stage.client()
    lock = await take(client, stage.name, TTL_MS)
    for value in ("10.0.0.7:80", "10.0.0.8:80"):
        await lock.put(key=stage.name, value=value)
    await outlast_ttl()
    assert await client.get(key=stage.name) == {"key": stage.name, "value": "10.0.0.8:80", "ttl_ms": TTL_MS}
    assert not await lock.lost()
    await lock.close()
    assert await stage.cluster.get(stage.name) is None


@scenario_for(**RECORD_LOCKS)
async def what_a_fenced_client_opens_keeps_its_fence(stage, take):
    plain, key = await stage.client(), f"{stage.name}.data"
    await stage.cluster.colocate(stage.name)
    first = await pool_lock(plain, stage.name)
    fenced = await stage.client(fence=f"{stage.name}/0/{first.token}")
    lock = await take(fenced, f"{stage.name}.lock")
    await lock.put(key=key, value="in time")
    await first.close()
    await pool_lock(plain, stage.name)
    await lock.put(key=key, value="late").fails("refused", reason="FENCED")
    await fenced.put(key=key, value="late").fails("refused", reason="FENCED")
    await take(fenced, f"{stage.name}.other").fails("refused", reason="FENCED")
    await (await fenced.session(ttl_ms=TTL_MS)).put(key=key, value="late").fails("refused", reason="FENCED")
    assert await stage.cluster.get(key) == "in time"


@scenario
async def each_attempt_at_a_key_lock_has_a_new_client_id(stage):
    """A copy of the process, restored from a snapshot, has every id that was used before."""
    client, proxy = await stage.proxied_client()
    keys = [f"{stage.name}/{number}" for number in range(4)]
    await client.increment(key=keys[0])
    for key, take in zip(keys[1:], (key_lock, election, key_lock), strict=True):
        await take(client, key)
    # The request id is the second field of a call, and the third on a stream. Its own first is the client id.
    writes = [(2, one.request[streamed.PREFIX_BYTES :]) for one in proxy.exchanges if one.path.endswith("/Write")]
    writes += [(3, request) for one in proxy.shared_streams() for request in one.shared.requests.values()]
    request_ids = [
        next(dict(streamed.fields(write))[number] for number, write in writes if key.encode() in write) for key in keys
    ]
    ids = [dict(streamed.fields(request_id))[1] for request_id in request_ids]
    assert len(set(ids)) == len(keys), ids
