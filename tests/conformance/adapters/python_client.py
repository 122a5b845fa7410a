"""The adapter of the Python client: `python_client.py blocking` or `python_client.py asyncio`."""

import asyncio
import inspect
import json
import logging
import os
import sys
from concurrent.futures import ThreadPoolExecutor

import evenkeel
import evenkeel.aio

IS_ASYNC = {"blocking": False, "asyncio": True}[sys.argv[1]]
KINDS = {
    "Refused": "refused",
    "Unavailable": "unavailable",
    "OutcomeUnknown": "unknown",
    "LockTimeout": "timeout",
    "Closed": "closed",
}
# Each waiting call of the blocking client takes a thread, and one scenario has more of them than a stream's window.
THREADS = ThreadPoolExecutor(4000)
handles, calls, cancelled = {}, {}, set()


class Unsupported(Exception):
    pass


async def call(function, *args, **kwargs):
    if not IS_ASYNC:
        return await asyncio.wrap_future(THREADS.submit(function, *args, **kwargs))
    result = function(*args, **kwargs)
    return await result if inspect.isawaitable(result) else result


def seconds(milliseconds):
    return None if milliseconds is None else milliseconds / 1000


def record(found):
    return found and {
        "key": found.key.decode(),
        "value": found.value.decode(),
        "ttl_ms": found.ttl and found.ttl * 1000,
    }


def given(**options):
    return {name: value for name, value in options.items() if value is not None}


class Operations:
    """Those that open a handle return it."""

    async def connect(_, timeout_ms, gateways=None, token_file=None, ca_file=None, fence=None, **more):
        client = evenkeel.aio.Client if IS_ASYNC else evenkeel.Client
        tls = ca_file and evenkeel.Tls(ca_file)
        timeouts = {"timeout": seconds(timeout_ms)}
        if "attempt_timeout_ms" in more:
            timeouts["attempt_timeout"] = seconds(more["attempt_timeout_ms"])
        return client(gateways, tls=tls, token_file=token_file, fence=fence, **timeouts)

    async def language(_):
        return "python"

    async def close(on):
        await call(next(getattr(on, name) for name in ("resign", "release", "leave", "close") if hasattr(on, name)))

    async def cancel(_, call):
        if not IS_ASYNC:
            raise Unsupported("a blocking call cannot be cancelled")
        if task := calls.get(call):
            cancelled.add(call)
            task.cancel()

    async def put(on, key, value, ttl_ms=None, keep_ttl=False, if_absent=False):
        options = given(ttl=seconds(ttl_ms), expect=evenkeel.ABSENT if if_absent else None)
        await call(on.update if keep_ttl else on.put, key, value, **options)

    async def get(on, key, stale=False):
        return record(await call(on.get, key, stale=stale))

    async def delete(on, key):
        await call(on.delete, key)

    async def increment(on, key):
        return await call(on.increment, key)

    async def touch(on, key, ttl_ms=None):
        await (call(on.set_ttl, key, seconds(ttl_ms)) if ttl_ms else call(on.touch, key))

    async def batch(on, operations):
        batch = [evenkeel.Put(**one["put"]) if "put" in one else evenkeel.Get(**one["get"]) for one in operations]
        results = zip(operations, await call(on.batch, batch), strict=True)
        return [record(result.record) if "get" in one else None for one, result in results]

    async def list(on, **options):
        scan = on.scan(**options)
        return [*map(record, [found async for found in scan] if IS_ASYNC else await call(list, scan))]

    async def watch(on, after=None, **options):
        return await call(on.watch, after=after and evenkeel.Cursor.parse(after), **options)

    async def next(on):
        item = await call(anext if IS_ASYNC else next, on, "ended")
        if item == "ended":
            raise evenkeel.Closed("the stream has ended")
        if isinstance(item, evenkeel.Pool):
            return len(item.members)
        if not isinstance(item, evenkeel.Change):
            return item and {"value": item.value.decode(), "token": item.token}
        key, value = item.record.key.decode(), item.record.value.decode()
        return {"key": key, "value": value, "deleted": item.deleted, "cursor": str(on.cursor)}

    async def mirror(on, prefix):
        return await call(on.mirror, prefix)

    async def contents(on):
        return {key.decode(): found.value.decode() for key, found in on.items()}

    async def session(on, ttl_ms):
        return await call(on.session, seconds(ttl_ms))

    async def lost(on):
        return on.lost.is_set()

    async def lock_key(on, key, ttl_ms, wait_ms=None):
        return await call(on.lock_key, key, seconds(ttl_ms), seconds(wait_ms))

    async def lock(on, name, ttl_ms, wait_ms=None):
        return await call(on.lock, name, timeout=seconds(ttl_ms), wait=seconds(wait_ms))

    async def join(on, pool, shards, ttl_ms):
        loaded = set()

        def load(grant):
            loaded.add((grant.shard, grant.token))

        def unload(grant):
            if grant.may_decline:
                grant.lost.set()
            assert grant.lost.is_set()
            loaded.remove((grant.shard, grant.token))

        member = await call(on.join, pool, shards=shards, load=load, unload=unload, timeout=seconds(ttl_ms))
        member.loaded = loaded
        return member

    async def watch_pool(on, pool):
        return await call(on.watch_pool, pool)

    async def owned(on):
        return sorted(on.loaded)

    async def campaign(on, key, value, ttl_ms, wait_ms=None):
        return await call(on.campaign, key, value, seconds(ttl_ms), seconds(wait_ms))

    async def proclaim(on, value):
        await call(on.proclaim, value)

    async def observe(on, key):
        return await call(on.observe, key)


def describe(error):
    names = [kind.__name__ for kind in type(error).__mro__]
    kind = next((KINDS[name] for name in names if name in KINDS), "other")
    kind = "unsupported" if isinstance(error, Unsupported) else kind
    return {"kind": kind, "reason": getattr(error, "reason", ""), "message": f"{names[0]}: {error}"}


async def serve(number, request):
    try:
        name = request.pop("as", None)
        result = await getattr(Operations, request.pop("op"))(handles.get(request.pop("on", None)), **request)
        if name:
            handles[name], result = result, getattr(result, "token", None)
        response = {"ok": result}
    except asyncio.CancelledError:
        response = {"error": {"kind": "cancelled" if number in cancelled else "other", "message": "CancelledError"}}
    except Exception as error:  # noqa: BLE001  # reported
        response = {"error": describe(error)}
    del calls[number]
    print(json.dumps({"id": number, **response}), flush=True)


async def main():
    while line := await asyncio.to_thread(sys.stdin.readline):
        request = json.loads(line)
        number = request.pop("id")
        calls[number] = asyncio.create_task(serve(number, request))
    # Threads may still wait for locks.
    os._exit(0)


logging.disable(logging.WARNING)
asyncio.run(main())
