"""Gateways that stay connected, and no longer serve."""

import asyncio
import os
import time

from adapter import Unsupported
from processes import reserve_port, until
from proxy import HOLD, Proxy
from stage import LONG_TTL_MS, OUTAGE_SECONDS, heavy_scenario, scenario


async def follow_everything(stage, client):
    """Opens each kind of stream that the client has. Returns a function that makes changes, and awaits them there."""
    name = stage.name
    await client.join(pool=name, shards=1, ttl_ms=LONG_TTL_MS)
    watch, observer = await client.watch(prefix=name), await client.observe(key=name)
    assert await observer.next() is None
    waits = [
        until(watch.next, lambda change: change["value"] == "new"),
        until(observer.next, lambda leader: leader and leader["value"] == "new"),
    ]
    try:
        pools, mirror = await client.watch_pool(pool=name), await client.mirror(prefix=name)
    except Unsupported:
        mirror = None
    else:
        assert await pools.next() == 1
        waits.append(until(pools.next, lambda members: members != 1))
    waits = asyncio.gather(*waits)
    # Lets the streams open and show progress. A notification must not pass for a change.
    assert not (await asyncio.wait([waits], timeout=7))[0], waits.result()

    async def change():
        other = await stage.client()
        await other.campaign(key=name, value="new", ttl_ms=LONG_TTL_MS)
        await other.join(pool=name, shards=1, ttl_ms=LONG_TTL_MS)
        found = await waits
        if mirror:
            assert found[-1] == 2
            await until(mirror.contents, lambda contents: contents == {name: "new"})

    return change


@scenario
async def silent_streams_are_opened_again(stage):
    client, proxy = await stage.proxied_client()
    change = await follow_everything(stage, client)
    proxy.silence_open_streams()
    await change()


@scenario
async def a_client_with_one_address_leaves_an_isolated_gateway(stage):
    await stage.own_cluster()
    client, proxy = await stage.proxied_client()
    change = await follow_everything(stage, client)
    await stage.cluster.replace_gateway()
    # As a Kubernetes Service does, it leaves open connections alone.
    proxy.upstream = stage.cluster.port
    assert await client.increment(key="count") == 1
    await change()


@scenario
async def stale_reads_outlast_the_majority_without_a_new_connection(stage):
    # Skips before a cluster is started.
    await stage.client(stateful=True)
    await stage.own_cluster(brokers=2)
    client, proxy = await stage.proxied_client(timeout_ms=120_000)
    # The second write tells the follower that the first is committed.
    for key in ("kept", "later"):
        await client.put(key=key, value="v")
    change = (await client.watch(key="count")).next()
    await stage.cluster.kill("broker1")
    write, lock = client.increment(key="count"), client.lock(name="lock", ttl_ms=LONG_TTL_MS)

    before, began = proxy.accepted, time.monotonic()
    assert await write.is_pending_after(OUTAGE_SECONDS)
    # The calls' connection and the watches' each search for a better gateway.
    assert proxy.accepted - before <= 2 * (8 + (time.monotonic() - began) / 3), "a storm of connections"
    proxy.refuse_connections()
    assert await write.is_pending_after(OUTAGE_SECONDS)
    # It is this client's first, so the gateway had no reason to expect one.
    assert (await client.get(key="kept", stale=True))["value"] == "v"

    await proxy.up()
    await stage.cluster.start("broker1")
    assert (await write, (await change)["value"]) == (1, "1")
    await lock


@scenario
async def a_stall_does_not_cost_the_only_connection(stage):
    client, proxy = await stage.proxied_client(stateful=True, timeout_ms=120_000)
    await client.put(key=stage.name, value="v")
    proxy.refuse_connections()
    # Long enough for attempts and health checks to go unanswered, but not for the gateway to give up.
    proxy.stall(12)
    assert (await client.get(key=stage.name))["value"] == "v"


@scenario
async def a_watch_alone_replaces_a_silent_connection(stage):
    client, proxy = await stage.proxied_client()
    watch, other = await client.watch(key=stage.name), await stage.client()
    await other.put(key=stage.name, value="before")
    assert (await watch.next())["value"] == "before"
    proxy.silence_open_connections()
    await other.put(key=stage.name, value="after")
    # Unanswered pings would close the connection only after a minute.
    assert (await asyncio.wait_for(watch.next(), 55))["value"] == "after"


@heavy_scenario
async def a_client_tries_the_other_addresses_of_a_name(stage):
    if await stage.language() == "cli":
        raise Unsupported("each command has a new client")
    await stage.own_cluster()
    port, hosts = reserve_port(stage.cleanup), stage.cluster.folder / "hosts"
    proxies = [Proxy(port, stage.cluster.port, f"127.0.0.{last}") for last in range(1, 5)]
    for proxy in proxies:
        await proxy.up()
        stage.cleanup.callback(proxy.down)
    hosts.write_text("".join(f"{proxy.host} localhost\n" for proxy in proxies))
    # Only the adapter sees this file.
    as_root = ["--map-root-user"] if os.geteuid() else []
    launcher = ["unshare", *as_root, "--mount", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', hosts]
    fields = {"gateways": [f"localhost:{port}"], "token_file": str(stage.cluster.token_file)}
    client = await stage.client_of_variables(fields, launcher)
    assert await client.increment(key="count") == 1
    used = max(proxies, key=lambda proxy: len(proxy.exchanges))
    await stage.cluster.replace_gateway()
    for proxy in set(proxies) - {used}:
        proxy.upstream = stage.cluster.port
    assert await client.increment(key="count") == 2


@heavy_scenario
async def a_timeout_does_not_cost_the_only_connection(stage):
    client, proxy = await stage.proxied_client(stateful=True)
    await client.put(key=stage.name, value="v")
    proxy.refuse_connections()
    fault = proxy.inject("Records/List", HOLD, times=1)
    assert [record["value"] for record in await client.list(prefix=stage.name)] == ["v"]
    assert fault.struck.is_set()


@heavy_scenario
async def a_silent_connection_is_replaced(stage):
    client, proxy = await stage.proxied_client(stateful=True)
    assert await client.increment(key=stage.name) == 1
    proxy.silence_open_connections()
    assert await client.increment(key=stage.name) == 2
