"""The stream on which a busy client sends its gets and writes."""

import asyncio
import time
from contextlib import asynccontextmanager

from processes import until
from proxy import HOLD, SHARED_STREAM, Proxy
from stage import LONG_TTL_MS, NO_TIMEOUTS, heavy_scenario, scenario, scenario_for

# Twice as many as open a stream.
CALLERS = 16
# After a stream was refused, a client opens none on that connection for so long.
PAUSE_SECONDS = 5


@asynccontextmanager
async def busy_client(stage, refuses_shared_stream=False):
    """Yields a client and its proxy once the stream serves or is refused. Gets keep the client busy meanwhile."""
    client, proxy = await stage.proxied_client(stateful=True, **NO_TIMEOUTS)
    proxy.refuses_shared_stream, done = refuses_shared_stream, asyncio.Event()
    # The calls then overlap, however fast the gateway is.
    proxy.latency = 0.03

    async def keep_busy():
        while not done.is_set():
            assert await client.get(key="missing") is None

    async def is_settled():
        if callers.done():
            await callers
        return any(b"missing" in stream.request or not stream.is_forwarded for stream in proxy.shared_streams())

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
    return {exchange.path for exchange in proxy.exchanges if key.encode() in exchange.request}


async def write_and_read(client, key):
    await client.put(key=key, value="1")
    assert await client.get(key=key) == {"key": key, "value": "1", "ttl_ms": None}
    assert await client.increment(key=key) == 2
    await client.put(key=key, value="3", ttl_ms=LONG_TTL_MS)
    assert await client.get(key=key) == {"key": key, "value": "3", "ttl_ms": LONG_TTL_MS}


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
        record = await client.get(key=large)
        assert record["value"] == large_value
        assert await client.batch(operations=[{"get": {"key": large}}]) == [record]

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

    async with busy_client(stage) as (client, proxy):
        proxy.inject(SHARED_STREAM, HOLD, times=1)
        counters = asyncio.gather(*(count(client) for _ in range(CALLERS)))
        await until(lambda: stage.cluster.get(key), lambda value: int(value or 0) >= CALLERS)
        assert methods_with(proxy, key) == {SHARED_STREAM} and not sums
        cut(proxy)
        await counters
    assert sorted(sums) == list(range(1, 2 * CALLERS + 1))
    assert await stage.cluster.get(key) == str(2 * CALLERS)


@scenario
async def a_busy_client_makes_calls_at_a_gateway_without_the_shared_stream(stage):
    began = time.monotonic()
    async with busy_client(stage, refuses_shared_stream=True) as (client, proxy):
        await asyncio.gather(*(write_and_read(client, f"{stage.name}/{number}") for number in range(4)))
    tries_max = proxy.accepted * (1 + (time.monotonic() - began) // PAUSE_SECONDS)
    assert len(proxy.shared_streams()) <= tries_max, "the client asks for the stream again without a pause"


@heavy_scenario
async def a_stream_is_replaced_while_its_callers_go_on(stage):
    async with busy_client(stage) as (_, proxy):

        async def has_successor():
            return any(b"missing" in stream.request for stream in proxy.shared_streams()[1:])

        await until(has_successor)


@heavy_scenario
async def a_silent_stream_takes_no_more_requests(stage):
    """No attempt times out here, and health checks on the stream's connection are answered."""
    async with busy_client(stage) as (client, proxy):
        proxy.silence_shared_streams()
        silent = [stream.fault for stream in proxy.shared_streams()]
        gets = [client.get(key=stage.name)]
        while await gets[-1].is_pending_after(0.3):
            assert len(gets) < 25, "the client stays with the silent stream until that is old"
            gets.append(client.get(key=stage.name))
        for fault in silent:
            fault.end()
        await asyncio.gather(*gets)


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
