"""Functions of examples/, under conditions that would take their programs too long."""

import asyncio
import runpy
from pathlib import Path
from types import SimpleNamespace

from evenkeel import aio

EXAMPLES = Path(__file__).parents[3] / "examples"


def test_the_rate_limit_ends_with_its_window(client, name, monkeypatch):
    example = runpy.run_path(EXAMPLES / "rate_limiter.py")
    window = example["WINDOW_SECONDS"]

    def is_allowed_at(moment):
        monkeypatch.setitem(example["is_allowed"].__globals__, "time", SimpleNamespace(time=lambda: moment))
        return example["is_allowed"](client, name)

    assert [is_allowed_at(7 * window) for _ in range(6)] == [True] * 5 + [False]
    assert not is_allowed_at(8 * window - 0.001) and is_allowed_at(8 * window)


def test_the_registry_outlasts_an_outage(client, name, proxy, until):
    register = runpy.run_path(EXAMPLES / "registry.py")["register"]

    async def main():
        async with aio.Client(proxy.address, timeout=2) as near:
            task = asyncio.create_task(register(near, name))
            await asyncio.to_thread(until, lambda: client.get(f"services/{name}"))
            proxy.cut()
            await asyncio.to_thread(until, lambda: not client.get(f"services/{name}"))
            assert not (await asyncio.wait([task], timeout=5))[0]
            proxy.restore()
            await asyncio.to_thread(until, lambda: client.get(f"services/{name}"))

    asyncio.run(main())
