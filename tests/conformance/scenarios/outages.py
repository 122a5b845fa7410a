"""Leases are usable as soon as an outage ends."""

import asyncio
import json
import re

from processes import until
from proxy import HOLD
from stage import NO_TIMEOUTS, SHORT_TIMEOUT_MS, TTL_MS, outlast_ttl, persist, scenario, scenario_for

from .locks import LOCKS, RECORD_LOCKS, pool_lock
from .pools import owns


async def stop_ttls(stage):
    """No TTL runs in an outage. So that only a release can end them, the suite renews the scenario's present leases."""
    cluster = stage.cluster
    renewals = [
        (f"/v1/pools/{stage.name}/members/{member['memberId']}/heartbeat", {})
        for member in await cluster.members(stage.name)
    ]
    renewals += [("/v2/batch", {"operations": [{"touch": {"key": key}}]}) for key in await cluster.keys(stage.name)]

    async def renew():
        return [await cluster.http("POST", path, json.dumps(body)) for path, body in renewals]

    async def go_on():
        while True:
            await asyncio.sleep(2)
            await renew()

    assert renewals
    await until(renew, lambda responses: all(status == 200 for status, _ in responses))
    stage.cleanup.callback(asyncio.create_task(go_on()).cancel)


async def are_all_gone(stage):
    return not await stage.cluster.keys(stage.name) and not await stage.cluster.members(stage.name)


@scenario
async def a_member_does_not_wait_for_its_former_membership(stage):
    client, proxy = await stage.proxied_client(timeout_ms=SHORT_TIMEOUT_MS)
    member = await persist(lambda: client.join(pool=stage.name, shards=2, ttl_ms=TTL_MS))
    before = await owns(member, 2)
    await stop_ttls(stage)
    proxy.down()
    await owns(member, 0)
    await outlast_ttl()
    await proxy.up()
    assert all(new[1] > old[1] for old, new in zip(before, await owns(member, 2), strict=True))


async def session_record(client, name, ttl_ms, **_):
    session = await client.session(ttl_ms=ttl_ms)
    await persist(lambda: session.put(key=name, value="v"))
    return session


def pool_member(client, name, ttl_ms):
    return persist(lambda: client.join(pool=name, shards=1, ttl_ms=ttl_ms))


@scenario_for(**LOCKS, session=session_record, member=pool_member)
async def what_is_closed_in_an_outage_is_released_after_it(stage, take):
    client, proxy = await stage.proxied_client(timeout_ms=SHORT_TIMEOUT_MS, stateful=True)
    held = await take(client, stage.name, TTL_MS)
    await stop_ttls(stage)
    proxy.down()
    # Closing ends in the outage, with or without an error.
    await asyncio.gather(held.close(), outlast_ttl(), return_exceptions=True)
    await proxy.up()
    await until(lambda: are_all_gone(stage))


@scenario_for(**LOCKS, session=session_record)
async def what_is_lost_in_an_outage_is_released_after_it(stage, take):
    client, proxy = await stage.proxied_client(timeout_ms=SHORT_TIMEOUT_MS, stateful=True)
    held = await take(client, stage.name, TTL_MS)
    await stop_ttls(stage)
    proxy.down()
    await until(held.lost)
    await outlast_ttl()
    await proxy.up()
    await until(lambda: are_all_gone(stage))


@scenario_for(**LOCKS)
async def an_attempt_in_doubt_is_taken_back_after_an_outage(stage, take):
    client, proxy = await stage.proxied_client(timeout_ms=SHORT_TIMEOUT_MS, stateful=True)
    fault = proxy.inject(stage.name, HOLD)
    attempt = take(client, stage.name, TTL_MS, wait_ms=10_000)
    await fault.struck.wait()
    proxy.down()
    fault.end()
    await stop_ttls(stage)
    await attempt.fails("unavailable", "unknown")
    await outlast_ttl()
    await proxy.up()
    await until(lambda: are_all_gone(stage))


@scenario
async def an_evicted_lock_passes_on_only_once_its_holder_has_stopped(stage):
    client = await stage.client(stateful=True)
    lock = await pool_lock(client, stage.name)
    [holder] = await stage.cluster.members(stage.name)
    status, body = await stage.cluster.http("DELETE", f"/v1/pools/{stage.name}/members/{holder['memberId']}")
    assert status < 300, body
    await until(lock.lost)
    waiter = pool_lock(client, stage.name)
    assert await waiter.is_pending_after(3)
    await lock.close()
    assert not await waiter.is_pending_after(60)


@scenario_for(**LOCKS, session=session_record)
async def a_lease_lives_that_a_proxy_has_turned_away_for_a_ttl(stage, take):
    """A proxy's 503 leaves a write in doubt, so the record may be as old as the first attempt."""
    client, proxy = await stage.proxied_client(stateful=True)
    proxy.has_no_gateway = True
    taking = asyncio.ensure_future(take(client, stage.name, TTL_MS, wait_ms=0))
    await outlast_ttl()
    proxy.has_no_gateway = False
    held = await taking
    await outlast_ttl()
    assert not await held.lost() and not await are_all_gone(stage)


@scenario
async def a_put_in_doubt_for_a_ttl_loses_no_session(stage):
    client, proxy = await stage.proxied_client(timeout_ms=SHORT_TIMEOUT_MS, stateful=True)
    session, proxy.has_no_gateway = await client.session(ttl_ms=TTL_MS), True
    await session.put(key=stage.name, value="v").fails("unknown")
    await outlast_ttl()
    proxy.has_no_gateway = False
    await until(lambda: stage.cluster.get(stage.name))
    await outlast_ttl()
    assert not await session.lost() and await stage.cluster.get(stage.name) == "v"


@scenario
async def a_put_whose_record_has_expired_does_not_succeed(stage):
    client, proxy = await stage.proxied_client(stateful=True, **NO_TIMEOUTS)
    session, fault = await client.session(ttl_ms=TTL_MS), proxy.inject(stage.name, HOLD)
    put = session.put(key=stage.name, value="v")
    await fault.struck.wait()
    await until(lambda: are_all_gone(stage))
    fault.end()
    await put.fails("unknown")
    assert await session.lost()


@scenario_for(**RECORD_LOCKS)
async def a_late_response_grants_no_lock_that_has_passed_on(stage, take):
    client, proxy = await stage.proxied_client(**NO_TIMEOUTS)
    fault = proxy.inject(stage.name, HOLD)
    late = take(client, stage.name, TTL_MS)
    await fault.struck.wait()
    holder = await take(await stage.client(), stage.name)
    fault.end()
    assert await late.is_pending_after(3)
    await holder.close()
    assert (await late).token > holder.token


@scenario
async def a_wait_names_the_partition_or_fence_that_it_lacks(stage):
    await stage.own_cluster(partitions=3, brokers=3, replicas=1)
    client = await stage.client()
    await stage.cluster.kill("broker2")
    failure = await pool_lock(client, stage.name, wait_ms=10_000).fails("unavailable", "unknown")
    assert re.search("partition|fence", failure.message, re.IGNORECASE) and "holder" not in failure.message, failure
