"""Both clients move to new connections, and disturb nothing on the old ones."""

import asyncio
import inspect
import os
import time
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from proxy import Proxy

import evenkeel
from evenkeel import _gateway_choice, _streams, aio
from evenkeel.v3 import elections_pb2

pytestmark = pytest.mark.parametrize("package", [evenkeel, aio])


async def call(method, *arguments):
    result = await asyncio.to_thread(method, *arguments)
    return await result if inspect.isawaitable(result) else result


async def take_one(stream):
    return await anext(stream) if hasattr(stream, "__anext__") else await asyncio.to_thread(next, stream)


async def repeat_until(holds, method, *arguments):
    deadline = time.monotonic() + 60
    while not holds():
        assert time.monotonic() < deadline
        await call(method, *arguments)
        await asyncio.sleep(0.02)


@pytest.fixture
def frequent_reviews(monkeypatch):
    monkeypatch.setattr(_gateway_choice, "_REVIEW_SECONDS", (0.02, 0.02))


@pytest.fixture
def other_proxy():
    proxy = Proxy(os.environ["EVENKEEL_GATEWAY"])
    yield proxy
    proxy.close()


class Fake(grpc.GenericRpcHandler):
    """Holds a list of the prefix `slow` until `may_respond` holds. Notes the client's end of each connection."""

    def __init__(self, *options):
        self.callers = []
        self.observers = []
        self.may_respond = lambda: True
        self.server = grpc.server(ThreadPoolExecutor(16), [self], options=options)
        self.address = f"127.0.0.1:{self.server.add_insecure_port('127.0.0.1:0')}"
        self.server.start()

    def service(self, details):
        if details.method.endswith("/Observe"):
            return grpc.unary_stream_rpc_method_handler(self.observe)
        if details.method.endswith("/Stream") or "Health" in details.method:
            return None
        return grpc.unary_unary_rpc_method_handler(self.list)

    def list(self, request, context):
        self.callers.append((b"slow" in request, context.peer()))
        while b"slow" in request and not self.may_respond() and context.is_active():
            time.sleep(0.02)
        return b""

    def observe(self, _, context):
        self.observers.append(context)
        yield elections_pb2.ObserveResponse().SerializeToString()
        while context.is_active():
            time.sleep(0.02)


@pytest.mark.usefixtures("frequent_reviews")
def test_a_client_returns_to_its_first_gateway(package, proxy, other_proxy, name):
    async def main():
        client = package.Client([proxy.address, other_proxy.address], timeout=60)
        first, second = ((proxy, other_proxy)[index] for index in client._gateways.calls.choice.order)
        first.cut()
        await call(client.put, f"{name}/away", "v")
        assert f"{name}/away".encode() in second.requests
        first.restore()
        await repeat_until(lambda: f"{name}/back".encode() in first.requests, client.put, f"{name}/back", "v")
        await call(client.close)

    asyncio.run(main())


@pytest.mark.usefixtures("frequent_reviews")
def test_a_replaced_connection_finishes_its_calls_and_then_closes(package):
    async def main():
        client = package.Client(fake.address, timeout=60, attempt_timeout=30)
        observer = await call(client.observe, "key")
        await take_one(observer)
        slow = asyncio.ensure_future(call(client.page, "slow"))
        await repeat_until(lambda: fake.callers, time.sleep, 0)
        streams = client._gateways.streams() if package is aio else client._gateways.streams
        attempts = [(one, attempt) for one in list(streams.connections._all) for attempt in one.attempts.copy()]
        [old] = [connection for connection, attempt in attempts if b"slow" in attempt.request]
        await repeat_until(slow.done, client.page, "quick")
        assert (await slow).records == []
        await repeat_until(lambda: old.is_closed, time.sleep, 0)
        assert [context.is_active() for context in fake.observers] == [True]
        await call(client.close)

    fake = Fake()
    # The second replacement comes well after the first has looked at the old connection.
    fake.may_respond = lambda: len({peer for _, peer in fake.callers}) >= 3
    try:
        asyncio.run(main())
    finally:
        fake.server.stop(0).wait()
    assert sum(is_slow for is_slow, _ in fake.callers) == 1


def test_a_watch_beyond_a_limit_of_streams_disturbs_nothing(package, monkeypatch, caplog):
    async def main():
        client = package.Client(fake.address, timeout=60)
        observers = [await call(client.observe, "key") for _ in range(3)]
        for observer in observers[:2]:
            await take_one(observer)
        monkeypatch.setattr(_streams, "_SILENCE_SECONDS", 0.5)
        starved = asyncio.ensure_future(take_one(observers[2]))
        await repeat_until(lambda: caplog.text.count("while 2 other watches") >= 2, client.page, "quick")
        assert [context.is_active() for context in fake.observers] == [True, True]
        await call(observers[0].close)
        assert await starved is None
        await call(client.close)

    fake = Fake(("grpc.max_concurrent_streams", 2))
    try:
        asyncio.run(main())
    finally:
        fake.server.stop(0).wait()
