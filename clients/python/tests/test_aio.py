import asyncio
import functools
import time

import pytest

import evenkeel
import evenkeel.aio


def in_loop(test):
    return functools.wraps(test)(lambda **fixtures: asyncio.run(asyncio.wait_for(test(**fixtures), 120)))


def test_it_has_the_whole_api():
    for kind in evenkeel.aio.__all__:
        public = {name for name in dir(getattr(evenkeel, kind)) if not name.startswith("_")}
        assert public <= set(dir(getattr(evenkeel.aio, kind)))


@in_loop
async def test_records_watches_and_mirrors(name, proxy):
    async with evenkeel.aio.Client(proxy.address) as client, client.watch(name) as watch, client.mirror(name) as mirror:
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(anext(watch), 0.1)
        proxy.cut()
        proxy.restore()
        assert sorted(await asyncio.gather(*(client.increment(name) for _ in range(5)))) == [1, 2, 3, 4, 5]
        assert [(await anext(watch)).record.version for _ in range(5)] == [1, 2, 3, 4, 5]
        assert await mirror.wait_for(lambda mirror: name in mirror and mirror[name].value == b"5")
        assert [record.value async for record in client.scan(name)] == [b"5"]
        with pytest.raises(evenkeel.PreconditionFailed):
            await client.put(name, "v", expect=evenkeel.ABSENT)


@in_loop
async def test_a_blocked_loop_keeps_the_lease_and_a_load_is_cancelled(name):
    events = asyncio.Queue()

    async def load(grant):
        time.sleep(5)  # noqa: ASYNC251  # longer than the timeout
        await grant.put(name, "v")
        events.put_nowait(grant.lost.is_set())
        await asyncio.Event().wait()

    async with evenkeel.aio.Client() as client:
        async with client.join(name, shards=1, load=load, unload=events.put, timeout=4) as member:
            assert await events.get() is False and (await client.pool(name)).owner(0).id == member.id
        assert events.get_nowait().shard == 0


@pytest.mark.parametrize("kind", ["lock", "lock_key"])
@in_loop
async def test_a_cancelled_waiter_does_not_take_the_lock(name, kind):
    async with evenkeel.aio.Client() as client:
        take = getattr(client, kind)
        async with take(name) as first:
            with pytest.raises(asyncio.TimeoutError):
                await asyncio.wait_for(take(name), 0.5)
        await first.lost.wait()
        async with take(name) as second:
            assert second.is_held and second.token > first.token
