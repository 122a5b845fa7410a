"""Nothing grows with the number of calls."""

import asyncio
import gc
import inspect
import threading
import time
from collections import Counter

import pytest

import evenkeel
from evenkeel import aio

ROUNDS = 12
TTL = 300


async def done(result):
    return await result if inspect.isawaitable(result) else result


async def take_one(stream):
    return await anext(stream) if hasattr(stream, "__anext__") else next(stream)


def live_objects():
    gc.collect()
    kinds = (kind for kind in map(type, gc.get_objects()) if str(kind.__module__).startswith(("evenkeel", "grpc")))
    return Counter(kinds) + Counter(threads=threading.active_count(), tasks=len(asyncio.all_tasks()))


async def open_and_close(client, name):
    brief = f"{name}.brief"
    await done((await done(client.lock(brief, timeout=TTL))).release())
    await done((await done(client.lock_key(brief, TTL))).release())
    await done((await done(client.join(brief, shards=1, load=bool, unload=bool, timeout=TTL))).leave())
    await done((await done(client.mirror(brief))).close())
    assert await done(client.try_lock(name)) is None
    for open_stream in (client.observe, client.watch_pool):
        stream = await done(open_stream(name))
        await take_one(stream)
        await done(stream.close())


async def soak(client, name):
    key = f"{name}/record"
    session, closed = await done(client.session(TTL)), await done(client.session(TTL))
    lock, leader = await done(client.lock(name, timeout=TTL)), await done(client.campaign(name, "v", TTL))
    member = await done(client.join(f"{name}.pool", shards=1, load=bool, unload=bool, timeout=TTL))
    mirror, watch = await done(client.mirror(key)), await done(client.watch(key))

    async def use_everything():
        for store in (client, lock):
            await done(store.increment(key))
            assert await done(store.get(key)) and await done(store.page(key))
        await done(session.put(key, "v"))
        await done(session.delete(key))
        await done(leader.proclaim("v"))
        await done(closed.close())
        assert [(await take_one(watch)).deleted for _ in range(4)] == [False, False, False, True]
        assert await done(mirror.wait_for(lambda copy: key not in copy, 60))
        assert lock.is_held and leader.is_held and not await done(member.wait(0.001))
        await open_and_close(client, name)

    await use_everything()
    before = live_objects()
    for _ in range(ROUNDS):
        await use_everything()
    deadline = time.monotonic() + 60
    while grown := {kind: count for kind, count in (live_objects() - before).items() if count >= ROUNDS / 2}:
        assert time.monotonic() < deadline, grown
        await asyncio.sleep(0.5)
    await done(mirror.close())
    await done(client.close())


@pytest.mark.parametrize("package", [evenkeel, aio])
def test_repeated_calls_leave_no_objects_threads_or_tasks(package, name):
    asyncio.run(soak(package.Client(timeout=60), name))
