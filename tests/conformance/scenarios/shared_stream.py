"""The stream on which a client sends its gets and writes."""

import asyncio
from contextlib import asynccontextmanager

from processes import until
from proxy import HOLD, SHARED_STREAM, Proxy
from stage import LONG_TTL_MS, NO_TIMEOUTS, heavy_scenario, scenario_for

CALLERS = 16


@asynccontextmanager
async def busy_client(stage):
    """Yields a client and its proxy once the stream serves. Gets keep the client busy meanwhile."""
    client, proxy = await stage.proxied_client(stateful=True, **NO_TIMEOUTS)
    done = asyncio.Event()
    # The calls then overlap, however fast the gateway is.
    proxy.latency = 0.03

    async def keep_busy():
        while not done.is_set():
            assert await client.get(key="missing") is None

    async def is_settled():
        if callers.done():
            await callers
        return proxy.attempts("missing")

    callers = asyncio.gather(*(keep_busy() for _ in range(CALLERS)))
    try:
        await until(is_settled, seconds=30)
        yield client, proxy
        done.set()
        await callers
    finally:
        callers.cancel()
        await asyncio.gather(callers, return_exceptions=True)


def methods_with(proxy, key):
    return {exchange.path for exchange in proxy.attempts(key)}


async def write_and_read(client, key):
    await client.put(key=key, value="1")
    assert await client.get(key=key) == {"key": key, "value": "1", "ttl_ms": None}
    assert await client.increment(key=key) == 2
    await client.put(key=key, value="3", ttl_ms=LONG_TTL_MS)
    assert await client.get(key=key) == {"key": key, "value": "3", "ttl_ms": LONG_TTL_MS}


@scenario_for(small="v", large="v" * 70_000)
async def a_lone_caller_takes_the_stream_from_its_first_call(stage, value):
    client, proxy = await stage.proxied_client(**NO_TIMEOUTS)
    await client.put(key=stage.name, value=value)
    assert (await client.get(key=stage.name))["value"] == value
    assert methods_with(proxy, stage.name) == {SHARED_STREAM}


@heavy_scenario
async def a_busy_client_sends_its_requests_on_the_shared_stream(stage):
    prefix, large, large_value = f"{stage.name}/small/", f"{stage.name}/large", "v" * 70_000
    pool = f"{stage.name}.pool"
    await stage.cluster.put(large, large_value)

    async def write_fenced(lock, key):
        await lock.put(key=key, value="1")
        assert await lock.increment(key=key) == 2

    async def send_bad_requests(client, key):
        await client.put(key=key, value="first", if_absent=True)
        await client.put(key=key, value="second", if_absent=True).fails("refused", reason="PRECONDITION_FAILED")
        await client.put(key=key + "x" * 10_000, value="v").fails("refused", reason="KEY_TOO_LARGE")

    async def read_large(client):
        # Another request is then in flight for certain.
        fault, held = proxy.inject("held", HOLD), client.get(key="held")
        await fault.struck.wait()
        record = await client.get(key=large)
        assert record["value"] == large_value
        assert await client.batch(operations=[{"get": {"key": large}}]) == [record]
        fault.end()
        await held

    async with busy_client(stage) as (client, proxy):
        lock = await client.lock(name=pool, ttl_ms=LONG_TTL_MS)
        await asyncio.gather(
            *(write_and_read(client, f"{prefix}{number}") for number in range(4)),
            write_fenced(lock, f"{prefix}fenced"),
            send_bad_requests(client, f"{prefix}bad"),
            read_large(client),
        )
    assert methods_with(proxy, prefix) == {SHARED_STREAM}
    streams = proxy.shared_streams()
    assert sum(stream.request.count(pool.encode()) for stream in streams) >= 2, "a write has lost its fence"
    assert max(stream.response_bytes for stream in streams) < len(large_value), "the large record has come on a stream"


@scenario_for(heavy=True, reset=Proxy.reset_shared_streams, disconnected=Proxy.disconnect)
async def increments_apply_once_when_the_shared_stream_is_cut(stage, cut):
    key, sums = stage.name, []

    async def count(client):
        for _ in range(2):
            sums.append(await client.increment(key=key))
            acknowledged = max(sums)
            assert int((await client.get(key=key))["value"]) >= acknowledged

    async def count_held():
        return len(fault.held)

    async with busy_client(stage) as (client, proxy):
        fault = proxy.inject(key, HOLD, times=CALLERS)
        counters = asyncio.gather(*(count(client) for _ in range(CALLERS)))
        await until(count_held, lambda count: count == CALLERS)
        assert methods_with(proxy, key) == {SHARED_STREAM} and not sums
        cut(proxy)
        await counters
    assert sorted(sums) == list(range(1, 2 * CALLERS + 1))
    assert await stage.cluster.get(key) == str(2 * CALLERS)


@heavy_scenario
async def a_stream_is_replaced_while_its_callers_go_on(stage):
    async with busy_client(stage) as (_, proxy):

        async def has_successor():
            return any(b"missing" in stream.request for stream in proxy.shared_streams()[1:])

        await until(has_successor)


@heavy_scenario
async def the_requests_of_a_silent_stream_move_to_another(stage):
    """As behind a proxy: no attempt times out here, and the stream's connection works."""
    async with busy_client(stage) as (client, proxy):
        proxy.silence_shared_streams()
        assert await client.increment(key=stage.name) == 1


@heavy_scenario
async def a_cancelled_write_on_the_stream_is_not_applied_after_an_outage(stage):
    # Skips before a cluster is started.
    await stage.client(stateful=True)
    await stage.own_cluster()
    async with busy_client(stage) as (client, proxy):
        await stage.cluster.kill("broker")
        put = client.put(key="cancelled", value="v")

        async def was_sent():
            return methods_with(proxy, "cancelled")

        await until(was_sent)
        try:
            await put.cancel()
        finally:
            await stage.cluster.start("broker")
        await client.put(key="later", value="v")
    assert await stage.cluster.get("cancelled") is None


@scenario_for(one_key=["a"], two_keys=["a", "b"])
async def an_abandoned_write_does_not_replace_the_next(stage, names):
    """Each put stays on a connection that has stalled, and reaches the gateway after the next write of its key."""
    await stage.own_cluster(partitions=1)
    client, proxy = await stage.proxied_client(stateful=True, **NO_TIMEOUTS)
    late = []
    for name in names:
        await client.get(key=name)
        late.append(proxy.keep_request(f"abandoned {name}"))
        # Otherwise the client would send the put again on another connection.
        proxy.refuse_connections()
        put = client.put(key=name, value=f"abandoned {name}")
        await late[-1].struck.wait()
        await put.cancel()
        await proxy.up()
    await client.batch(operations=[{"put": {"key": name, "value": "newer"}} for name in names])
    for fault in late:
        assert b"SUPERSEDED" in await fault.deliver()
    assert [await stage.cluster.get(name) for name in names] == ["newer"] * len(names)
