import asyncio
import functools
import time
from concurrent.futures import ThreadPoolExecutor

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


@in_loop
async def test_a_key_lock_passes_over_a_cancelled_waiter(name):
    async with evenkeel.aio.Client() as client:
        first = await client.lock_key(name, ttl=60)
        cancelled, second = (asyncio.create_task(client.lock_key(name, ttl=60)) for _ in range(2))
        with pytest.raises(evenkeel.LockTimeout):
            await client.lock_key(name, wait=0.3)
        cancelled.cancel()
        await first.release()
        async with await asyncio.wait_for(second, 30) as lock:
            assert lock.token > first.token and cancelled.cancelled()
        assert await client.get(name) is None


@in_loop
async def test_waiters_for_a_key_lock_observe_one_at_a_time(name, monkeypatch):
    observe, observing, counts = evenkeel.key_lock.Contender._observe, set(), []

    def counted(contender, *args):
        observing.add(contender)
        counts.append(len(observing))
        try:
            observe(contender, *args)
        finally:
            observing.remove(contender)

    async def hold():
        async with client.lock_key(name, ttl=60, wait=120) as lock:
            return lock.token

    monkeypatch.setattr(evenkeel.key_lock.Contender, "_observe", counted)
    async with evenkeel.aio.Client() as client:
        assert len(set(await asyncio.gather(*(hold() for _ in range(20))))) == 20
    assert max(counts) == 1


@in_loop
async def test_a_key_lock_that_is_cancelled_in_flight_is_released(name):
    async with evenkeel.aio.Client() as client:
        await client.get(name)
        for turns in range(1, 12):
            taking = asyncio.create_task(client.lock_key(name, ttl=300))
            for _ in range(turns):
                await asyncio.sleep(0)
            if not taking.cancel():
                await taking.result().release()
            async with client.lock_key(name, wait=30) as lock:
                assert lock.is_held


@in_loop
async def test_closing_ends_the_wait_for_a_key_lock(client, name):
    with client.lock_key(name, ttl=60):
        async with evenkeel.aio.Client() as waiter:
            waiting = asyncio.create_task(waiter.lock_key(name))
            with pytest.raises(evenkeel.LockTimeout):
                await waiter.lock_key(name, wait=0.3)
        with pytest.raises(evenkeel.Closed):
            await asyncio.wait_for(waiting, 30)


@in_loop
async def test_a_watch_advances_under_waits_shorter_than_a_round_trip(name):
    async with evenkeel.aio.Client() as client, client.watch(name) as watch:
        await client.put(name, "v")
        while not (wait := asyncio.create_task(anext(watch))).done():
            await asyncio.sleep(0)
            if not wait.cancel():
                break
        assert wait.result().record.value == b"v"


def test_loops_in_several_threads_share_a_client(client, name):
    shared = evenkeel.aio.Client(timeout=60)

    async def view():
        async with shared.watch(key=name) as watch:
            ticket = await shared.increment(name)
            assert (await anext(watch)).record.key == name.encode()
            return ticket

    with ThreadPoolExecutor(8) as threads:
        tickets = sorted(threads.map(lambda _: asyncio.run(view()), range(100)))
    assert tickets == list(range(1, 101)) and client.get(name).value == b"100"
    asyncio.run(shared.close())


def test_a_watch_refuses_a_second_loop(name):
    shared = evenkeel.aio.Client(timeout=60)

    async def read_once():
        leaders = await shared.observe(name)
        assert await anext(leaders) is None
        return leaders

    async def read_again():
        async with shared:
            await anext(leaders)

    leaders = asyncio.run(read_once())
    with pytest.raises(evenkeel.EvenkeelError, match="another event loop"):
        asyncio.run(read_again())


def test_a_mirror_raises_while_its_loop_is_stopped(client, name, until):
    async def start():
        return await shared.mirror(name)

    def raises():
        try:
            assert name not in mirror
        except evenkeel.EvenkeelError as error:
            return "event loop has stopped" in str(error)

    shared = evenkeel.aio.Client(timeout=60)
    loop = asyncio.new_event_loop()
    mirror = loop.run_until_complete(start())
    client.put(name, "v")
    until(raises)
    assert loop.run_until_complete(mirror.wait_for(lambda mirror: name in mirror, 60))
    loop.run_until_complete(mirror.close())
    loop.run_until_complete(shared.close())
    loop.close()
