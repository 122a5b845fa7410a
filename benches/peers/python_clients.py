"""Prints the put and get rates of Python clients. Usage: python_clients.py etcd|evenkeel HOST:PORT SECONDS"""

import asyncio
import importlib
import sys
import time
from collections.abc import Awaitable, Callable

import evenkeel
import evenkeel.aio

VALUE = b"x" * 256
Call = Callable[[bytes], Awaitable[object]]


async def rate(call: Call, callers: int, seconds: float) -> float:
    began = time.monotonic()

    async def repeat(caller: int) -> int:
        count = 0
        while time.monotonic() < began + seconds:
            await call(b"key-%d-%d" % (caller, count % 10))
            count += 1
        return count

    return sum(await asyncio.gather(*map(repeat, range(callers)))) / (time.monotonic() - began)


def blocking(call: Callable[[bytes], object]) -> Call:
    async def on_this_thread(key: bytes) -> object:
        return call(key)

    return on_this_thread


async def main(peer: str, endpoint: str, seconds: float) -> None:
    async def report(name: str, put: Call, get: Call, *counts: int) -> None:
        for callers in counts:
            puts, gets = [await rate(call, callers, seconds) for call in (put, get)]
            print(f"{name}, {callers} at a time: {puts:.0f} puts/s, {gets:.0f} gets/s")

    if peer == "etcd":
        host, port = endpoint.split(":")
        # Only this benchmark installs it, so the type checker must not look for it.
        async with importlib.import_module("aetcd").Client(host, int(port)) as etcd:
            await report("aetcd", lambda key: etcd.put(key, VALUE), etcd.get, 1, 64)
        return
    with evenkeel.Client([endpoint]) as client:
        await report("evenkeel", blocking(lambda key: client.put(key, VALUE)), blocking(client.get), 1)
    async with evenkeel.aio.Client([endpoint]) as aio:
        await report("evenkeel.aio", lambda key: aio.put(key, VALUE), aio.get, 1, 64)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], sys.argv[2], float(sys.argv[3])))
