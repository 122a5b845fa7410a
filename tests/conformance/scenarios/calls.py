"""Gateways, retries and outcomes."""

import asyncio
import time

from processes import until
from proxy import DISCONNECT, HOLD, SILENCE, grpc_status, http_status, overloaded
from stage import NO_TIMEOUTS, SHORT_TIMEOUT_MS, heavy_scenario, persist, scenario, scenario_for

UNAUTHENTICATED = 16
# A bare 12, UNIMPLEMENTED, means that the gateway is older than the client.
LOSSES = {
    "connection": [DISCONNECT],
    "silence": [SILENCE],
    "error_page": [http_status(code) for code in (400, 401, 403, 404, 413, 429, 500, 502, 504)],
    "bare_status": [grpc_status(code) for code in (3, 5, 7, 8, 9, 11, 13, 14, 16)],
}


@scenario
async def dead_and_silent_gateways_are_passed_over(stage):
    dead, silent, sound = [await stage.proxy() for _ in range(3)]
    dead.down()
    silent.is_silent = True
    for count, order in enumerate([(dead, silent, sound), (silent, sound, dead)], 1):
        client = await stage.client(*(proxy.address for proxy in order))
        assert await client.increment(key=stage.name) == count


async def kept_gateway(stage, client, proxies):
    """The one proxy that several calls in a row go through. On a busy machine, one may time out and move on."""
    for _ in range(6):
        key = f"{stage.name}/{time.monotonic_ns()}"
        for _ in range(2):
            await client.put(key=key, value="v")
            await client.get(key=key)
        used = [proxy for proxy in proxies if proxy.attempts(key)]
        if len(used) == 1:
            return used[0]
    raise AssertionError("the calls go to several gateways")


@scenario
async def a_client_keeps_its_gateway_until_that_fails_or_is_overloaded(stage):
    proxies = [await stage.proxy() for _ in range(3)]
    client = await stage.client(*(proxy.address for proxy in proxies), stateful=True)
    for effect in (overloaded(), DISCONNECT):
        kept = await kept_gateway(stage, client, proxies)
        # The client would return through a new connection.
        kept.refuse_connections()
        fault = kept.inject(stage.name, effect, times=1)
        await client.get(key=stage.name)
        fault.end()
        assert await kept_gateway(stage, client, proxies) is not kept


@scenario
async def a_client_returns_to_its_first_gateway(stage):
    proxies = [await stage.proxy() for _ in range(2)]
    client = await stage.client(*(proxy.address for proxy in proxies), stateful=True)
    await client.get(key=stage.name)
    first = min(proxies, key=lambda proxy: proxy.first_accepted_at)
    first.down()
    assert await kept_gateway(stage, client, proxies) is not first
    await first.up()
    await until(lambda: kept_gateway(stage, client, proxies), lambda kept: kept is first)


@scenario
async def a_client_stays_away_from_a_gateway_that_refuses_its_credentials(stage):
    proxies = [await stage.proxy() for _ in range(2)]
    client = await stage.client(*(proxy.address for proxy in proxies), stateful=True)
    await client.get(key=stage.name)
    first = min(proxies, key=lambda proxy: proxy.first_accepted_at)
    first.down()
    assert await kept_gateway(stage, client, proxies) is not first
    refusal = first.inject("Cluster/Topology", grpc_status(UNAUTHENTICATED))
    await first.up()
    await until(lambda: kept_gateway(stage, client, proxies), lambda _: refusal.struck.is_set())
    await asyncio.sleep(0.5)
    assert await kept_gateway(stage, client, proxies) is not first


@scenario
async def clients_pick_their_gateways_at_random(stage):
    proxies = [await stage.proxy() for _ in range(2)]
    for _ in range(30):
        await (await stage.client(*(proxy.address for proxy in proxies))).get(key=stage.name)
        if all(proxy.exchanges for proxy in proxies):
            return
    raise AssertionError("all clients use the same gateway")


@scenario
async def a_caller_with_a_short_timeout_of_its_own_leaves_a_silent_gateway(stage):
    proxies = [await stage.proxy() for _ in range(2)]
    client = await stage.client(*(proxy.address for proxy in proxies), stateful=True)
    kept = await kept_gateway(stage, client, proxies)
    [other] = set(proxies) - {kept}
    kept.is_silent = True
    other.inject("impatient", HOLD)
    for _ in range(50):
        call = client.get(key="impatient")
        assert await call.is_pending_after(0.2)
        await call.cancel()
        if other.attempts("impatient"):
            return
    raise AssertionError("all calls go to the silent gateway")


@scenario_for(**LOSSES)
async def a_write_whose_response_is_lost_applies_once(stage, effects):
    client, proxy = await stage.proxied_client()
    for count, effect in enumerate(effects, 1):
        fault = proxy.inject(stage.name, effect, times=1)
        assert await client.increment(key=stage.name) == count, effect
        assert fault.struck.is_set()
    assert await stage.cluster.get(stage.name) == str(len(effects))


@scenario_for(**LOSSES)
async def a_write_without_any_response_is_unknown(stage, effects):
    async def lose(key, effect):
        client, proxy = await stage.proxied_client(timeout_ms=SHORT_TIMEOUT_MS * 2)
        await persist(lambda: client.get(key=stage.name))
        proxy.inject(key, effect)
        await client.increment(key=key).fails("unknown")
        assert await until(lambda: stage.cluster.get(key)) == "1", effect

    await asyncio.gather(*(lose(f"{stage.name}/{number}", effect) for number, effect in enumerate(effects)))


@scenario
async def a_read_that_only_a_proxy_refuses_is_unavailable(stage):
    client, proxy = await stage.proxied_client(timeout_ms=SHORT_TIMEOUT_MS)
    proxy.inject(stage.name, http_status(403))
    await client.get(key=stage.name).fails("unavailable")


@scenario
async def a_write_that_was_never_sent_is_unavailable(stage):
    client, proxy = await stage.proxied_client(timeout_ms=SHORT_TIMEOUT_MS)
    proxy.down()
    await client.put(key=stage.name, value="v").fails("unavailable")


@scenario
async def a_refused_retry_leaves_the_first_attempt_unknown(stage):
    token_file = await stage.cluster.issue(stage.name)
    client, proxy = await stage.proxied_client(timeout_ms=20_000, token_file=token_file)
    fault = proxy.inject(stage.name, HOLD)
    write = client.increment(key=stage.name)
    await until(lambda: stage.cluster.get(stage.name))
    await stage.cluster.revoke(stage.name)
    proxy.disconnect()
    fault.end()
    await write.fails("unknown")


@heavy_scenario
async def calls_that_wait_hold_up_no_other(stage):
    client, proxy = await stage.proxied_client(stateful=True, **NO_TIMEOUTS)
    await client.put(key=stage.name, value="v")
    # As for a partition without a leader. These are more calls than a window has.
    fault = proxy.inject("leaderless", HOLD)
    waiting = [client.get(key="leaderless") for _ in range(2_200)]
    assert (await client.get(key=stage.name))["value"] == "v"
    fault.end()
    assert await asyncio.gather(*waiting) == [None] * len(waiting)
