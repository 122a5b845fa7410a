"""The calls on records, and their bad input."""

import asyncio

from processes import until
from stage import LONG_TTL_MS, scenario


def keys(records):
    return [record["key"][-1] for record in records]


@scenario
async def records_are_written_read_and_deleted(stage):
    client, key = await stage.client(), stage.name
    assert await client.get(key=key) is None
    await client.put(key=key, value="tea ☕", if_absent=True)
    await client.put(key=key, value="rice", if_absent=True).fails("refused", reason="PRECONDITION_FAILED")
    await client.increment(key=key).fails("refused", reason="NOT_A_NUMBER")
    assert await client.get(key=key) == {"key": key, "value": "tea ☕", "ttl_ms": None}
    await client.delete(key=key)
    assert await stage.cluster.get(key) is None


@scenario
async def value_and_ttl_change_separately(stage):
    client, key = await stage.client(), stage.name
    await client.put(key=key, value="a", keep_ttl=True).fails("refused")
    await client.touch(key=key, ttl_ms=LONG_TTL_MS).fails("refused")
    assert await stage.cluster.get(key) is None
    await client.put(key=key, value="a", ttl_ms=LONG_TTL_MS)
    await client.put(key=key, value="b", keep_ttl=True)
    assert await client.get(key=key) == {"key": key, "value": "b", "ttl_ms": LONG_TTL_MS}
    await client.touch(key=key, ttl_ms=2 * LONG_TTL_MS)
    assert await client.get(key=key) == {"key": key, "value": "b", "ttl_ms": 2 * LONG_TTL_MS}
    await client.touch(key=key, ttl_ms=1_000)
    await until(lambda: stage.cluster.get(key), lambda value: value is None)


@scenario
async def a_batch_reads_at_one_instant(stage):
    client, (a, b, c) = await stage.client(), (f"{stage.name}/{key}" for key in "abc")
    await stage.cluster.colocate(f"{stage.name}/")

    def write(value):
        return client.batch(operations=[{"put": {"key": key, "value": value}} for key in (a, b)])

    async def read():
        found = await client.batch(operations=[{"get": {"key": key}} for key in (a, b, c)])
        assert found[0]["value"] == found[1]["value"] and found[2] is None, found

    await write("0")
    for number in range(5):
        await asyncio.gather(write(str(number)), read())
    mixed = await client.batch(operations=[{"put": {"key": c, "value": "new"}}, {"get": {"key": c}}])
    assert mixed == [None, {"key": c, "value": "new", "ttl_ms": None}]


@scenario
async def a_list_takes_a_range_or_only_keys(stage):
    client, prefix = await stage.client(), f"{stage.name}/"
    for key in "abcdef":
        await stage.cluster.put(prefix + key, "v")
    assert keys(await client.list(prefix=prefix, page_size=4)) == list("abcdef")
    assert keys(await client.list(start=prefix + "b", end=prefix + "e", page_size=2)) == list("bcd")
    assert keys(await client.list(prefix=prefix, start=prefix + "e")) == list("ef")
    bare = await client.list(prefix=prefix, keys_only=True)
    assert keys(bare) == list("abcdef") and not any(record["value"] for record in bare)
    await client.list(start=prefix + "e", end=prefix + "b").fails("refused")


@scenario
async def an_older_gateway_is_named_with_the_remedy(stage):
    (client, proxy), key = await stage.proxied_client(), stage.name
    proxy.is_old = True
    for call in (client.put(key=key, value="v", ttl_ms=LONG_TTL_MS), client.list(prefix=key)):
        failure = await call.fails("refused", reason="CLUSTER_VERSION_TOO_LOW")
        assert "older than this client; upgrade the servers first" in str(failure), failure
    assert await stage.cluster.get(key) is None
