"""A call leaves a silent gateway long before its attempt times out, and stays with one that is slow."""

import asyncio
import inspect
import os

import pytest
from proxy import Proxy

import evenkeel
from evenkeel import aio
from evenkeel._connections import Connections
from evenkeel._status import SILENT

pytestmark = pytest.mark.parametrize("package", [evenkeel, aio])


async def done(result):
    return await result if inspect.isawaitable(result) else result


@pytest.fixture
def proxies():
    proxies = [Proxy(os.environ["EVENKEEL_GATEWAY"]) for _ in range(2)]
    yield proxies
    for proxy in proxies:
        proxy.close()


def increment_twice(package, proxies, name, between):
    """Returns how often the second increment was sent. `between` gets the proxy that the first has used."""

    async def run():
        # grpcio itself gives a silent connection up after a minute, which is longer than these timeouts.
        client = package.Client([proxy.address for proxy in proxies], timeout=50, attempt_timeout=50)
        assert await done(client.increment(name)) == 1
        between(next(proxy for proxy in proxies if name.encode() in proxy.requests))
        assert await done(client.increment(name)) == 2
        await done(client.close())

    asyncio.run(run())
    return sum(proxy.requests.count(name.encode()) for proxy in proxies) - 1


@pytest.mark.parametrize("addresses", [1, 2])
def test_a_call_leaves_a_silent_gateway(package, proxies, name, addresses):
    assert increment_twice(package, proxies[:addresses], name, Proxy.silence) == 2


def test_a_single_call_leaves_a_silent_gateway(package, proxy, name, monkeypatch):
    def record(*arguments):
        results.append(ended(*arguments))
        return results[-1]

    async def run():
        client = package.Client(proxy.address, timeout=100, attempt_timeout=50)
        await done(client.page(name))
        proxy.silence()
        assert (await done(client.page(name))).records == []
        await done(client.close())

    results = []
    ended = Connections.ended
    monkeypatch.setattr(Connections, "ended", record)
    asyncio.run(run())
    # The stream's verdict has ended the attempt, not its timeout.
    assert results[-2] is SILENT


def test_a_call_stays_if_every_gateway_is_slow(package, proxies, name):
    def slow_down(_):
        for proxy in proxies:
            proxy.delay = 1.5

    assert increment_twice(package, proxies, name, slow_down) == 1
