"""Members of pools."""

from processes import until
from stage import LONG_TTL_MS, SHORT_TIMEOUT_MS, TTL_MS, persist, scenario


def owns(member, count):
    return until(member.owned, lambda owned: len(owned) == count)


@scenario
async def a_member_that_leaves_hands_its_shards_on(stage):
    client = await stage.client()
    first = await client.join(pool=stage.name, shards=3, ttl_ms=LONG_TTL_MS)
    before = await owns(first, 3)
    await client.join(pool=stage.name, shards=4, ttl_ms=LONG_TTL_MS).fails("refused", reason="SHARDS_DIFFER")
    second = await client.join(pool=stage.name, shards=3, ttl_ms=LONG_TTL_MS)
    await first.close()
    after = await owns(second, 3)
    assert all(new[1] > old[1] for old, new in zip(before, after, strict=True))


@scenario
async def a_member_that_is_cut_off_unloads_in_time_and_joins_again(stage):
    near, proxy = await stage.proxied_client(timeout_ms=SHORT_TIMEOUT_MS)
    first = await persist(lambda: near.join(pool=stage.name, shards=1, ttl_ms=TTL_MS))
    await owns(first, 1)
    proxy.down()
    second = await (await stage.client()).join(pool=stage.name, shards=1, ttl_ms=LONG_TTL_MS)
    [[_, token]] = await owns(second, 1)
    assert await first.owned() == []
    await second.close()
    await proxy.up()
    assert (await owns(first, 1))[0][1] > token


@scenario
async def a_rebalance_ends_the_grants_that_it_moves(stage):
    client = await stage.client()
    first = await client.join(pool=stage.name, shards=4, ttl_ms=LONG_TTL_MS)
    await owns(first, 4)
    second = await client.join(pool=stage.name, shards=4, ttl_ms=2 * TTL_MS)

    # On a busy machine, the second member may miss the offer's 3 s. The set-up is then repeated, and succeeds after
    # the member's next heartbeat.
    async def rebalance():
        await stage.cluster.http("PUT", f"/v1/pools/{stage.name}/rebalance")
        return await second.owned()

    moved, kept = await until(rebalance, lambda owned: len(owned) == 2), await owns(first, 2)
    assert sorted(shard for shard, _ in moved + kept) == [0, 1, 2, 3]
