"""Tokens that are replaced or revoked."""

from processes import until
from stage import TTL_MS, outlast_ttl, scenario


async def client_with_own_token(stage):
    """Returns it, and a function that replaces its token as docs/operations/security.md says."""
    file = await stage.cluster.issue(f"{stage.name}-old")

    async def rotate():
        (await stage.cluster.issue(f"{stage.name}-new")).replace(file)
        await stage.cluster.revoke(f"{stage.name}-old")

    return await stage.client(token_file=file), rotate


@scenario
async def a_watch_outlasts_a_rotation(stage):
    client, rotate = await client_with_own_token(stage)
    watch = await client.watch(prefix=stage.name)
    change = watch.next()
    await rotate()
    assert await change.is_pending_after(6)
    await client.put(key=stage.name, value="v")
    assert (await change)["value"] == "v"


@scenario
async def a_mirror_outlasts_a_rotation(stage):
    client, rotate = await client_with_own_token(stage)
    mirror = await client.mirror(prefix=stage.name)
    await rotate()
    await outlast_ttl()
    await stage.cluster.put(stage.name, "v")
    await until(mirror.contents, lambda contents: contents == {stage.name: "v"})


@scenario
async def locks_and_waiters_outlast_a_rotation(stage):
    client, rotate = await client_with_own_token(stage)
    held = [await client.lock(name=stage.name, ttl_ms=TTL_MS), await client.lock_key(key=stage.name, ttl_ms=TTL_MS)]
    waiters = [client.lock(name=stage.name, ttl_ms=TTL_MS), client.lock_key(key=stage.name, ttl_ms=TTL_MS)]
    await rotate()
    await outlast_ttl()
    for lock, waiter in zip(held, waiters, strict=True):
        assert not await lock.lost() and await waiter.is_pending_after(0)
        await lock.close()
        assert (await waiter).token > lock.token


@scenario
async def a_revoked_token_is_refused(stage):
    client = await stage.client(token_file=await stage.cluster.issue(stage.name))
    change = (await client.watch(prefix=stage.name)).next()
    await stage.cluster.revoke(stage.name)
    await client.put(key=stage.name, value="v").fails("refused", reason="UNKNOWN_TOKEN")
    await change.fails("refused", reason="UNKNOWN_TOKEN")
