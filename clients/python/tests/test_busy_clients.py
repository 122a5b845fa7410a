"""Both clients on the shared stream: with the cluster, and with a fake gateway for what a real one does not do."""

import asyncio
import dataclasses
import inspect
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from google.protobuf.any_pb2 import Any
from google.rpc import error_details_pb2, status_pb2

import evenkeel
from evenkeel import _gateway_choice, _shared_stream, _stream_choice, aio
from evenkeel.v3 import records_pb2 as v3

WRITTEN = v3.WriteResponse(results=[{"version": 1}])


def is_empty(request):
    return not request.operations and not request.HasField("get")


def refusals(tags):
    responses = [{"tag": tag, "error": {"code": 3, "reason": "EMPTY_BATCH"}} for tag in tags]
    return v3.StreamedResponses(responses=responses).SerializeToString()


class Fake(grpc.GenericRpcHandler):
    """`serve` handles the stream, and `call` every other method."""

    def __init__(self):
        self.calls = []
        self.streams = []
        self.streamed = []
        self.withdrawn = []
        self.server = grpc.server(ThreadPoolExecutor(80), [self])
        self.address = f"127.0.0.1:{self.server.add_insecure_port('127.0.0.1:0')}"
        self.server.start()

    def service(self, details):
        if details.method == "/evenkeel.v3.Requests/Stream":
            self.streams.append(dict(details.invocation_metadata))
            return grpc.stream_stream_rpc_method_handler(self.serve, v3.StreamedRequests.FromString)
        if "Health" in details.method:
            return None
        self.calls.append(details.method)
        return grpc.unary_unary_rpc_method_handler(self.call)

    def call(self, _, context):
        return WRITTEN.SerializeToString()

    def serve(self, messages, context):
        for message in messages:
            empty = [request.tag for request in message.requests if is_empty(request)]
            requests = [request for request in message.requests if not is_empty(request)]
            self.withdrawn += [tag for tag in empty if tag]
            self.streamed += requests
            if empty:
                yield refusals(empty)
            if requests:
                yield from self.respond(requests, context)

    def respond(self, requests, _):
        responses = [{"tag": request.tag, "written": WRITTEN} for request in requests]
        yield v3.StreamedResponses(responses=responses).SerializeToString()


def refuse(context, code, reason):
    detail = Any()
    detail.Pack(error_details_pb2.ErrorInfo(domain="evenkeel", reason=reason))
    status = status_pb2.Status(code=code.value[0], details=[detail])
    context.set_trailing_metadata([("grpc-status-details-bin", status.SerializeToString())])
    context.abort(code, reason)


@pytest.fixture
def fake():
    fake = Fake()
    yield fake
    fake.server.stop(0).wait()


def share_from(monkeypatch, attempts):
    monkeypatch.setattr(_stream_choice, "_SHARING_ATTEMPTS", attempts)
    monkeypatch.setattr(_stream_choice, "_WAITING_ATTEMPTS", attempts)


@pytest.fixture
def always_busy(monkeypatch):
    share_from(monkeypatch, 1)


@pytest.fixture(params=[evenkeel, aio])
def run(request):
    """Runs `work(call)`, where `call` makes a call of a new client, and returns its result or its error."""

    def run(work, *gateways, **options):
        async def call(method, *arguments, **keywords):
            try:
                result = await asyncio.to_thread(getattr(client, method), *arguments, **keywords)
                return await result if inspect.isawaitable(result) else result
            except evenkeel.EvenkeelError as error:
                return error

        async def main():
            asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(64))
            try:
                return await asyncio.wait_for(work(call), 100)
            finally:
                await call("close")

        client = request.param.Client(*gateways, **{"timeout": 60, "attempt_timeout": 20, **options})
        return asyncio.run(main())

    return run


def put(call):
    return call("put", "key", "value")


def puts(call, count=16):
    return asyncio.gather(*(put(call) for _ in range(count)))


@pytest.mark.parametrize(("callers", "streams"), [(7, 0), (8, 1)])
def test_eight_calls_open_a_stream_that_closes_when_idle(run, fake, until, callers, streams):
    arrived = threading.Barrier(callers)
    ended = threading.Event()
    serve = fake.serve

    def slow_call(*_):
        arrived.wait(60)
        time.sleep(1)
        return WRITTEN.SerializeToString()

    async def work(call):
        assert {written.version for written in await puts(call, callers)} == {1}
        await asyncio.to_thread(until, lambda: ended.is_set() or not streams)

    fake.call = slow_call
    fake.serve = lambda messages, context: context.add_callback(ended.set) and serve(messages, context)
    run(work, fake.address)
    assert [headers["evenkeel-optional-stream"] for headers in fake.streams] == ["true"] * streams
    assert (len(fake.calls), len(fake.streamed)) == (callers, 0)


@pytest.mark.parametrize("reason", ["UNKNOWN_METHOD", None])
def test_an_older_gateway_is_named_with_the_remedy(fake, reason):
    code = grpc.StatusCode.UNIMPLEMENTED
    fake.call = lambda _, context: refuse(context, code, reason) if reason else context.abort(code, "")
    with evenkeel.Client(fake.address, timeout=60) as client:
        for call in (lambda: client.put("key", "value"), lambda: next(client.observe("key"))):
            with pytest.raises(evenkeel.TooOld, match="older than this client; upgrade the servers first"):
                call()


@pytest.mark.usefixtures("always_busy")
class TestAlwaysBusy:
    def test_a_proxy_that_passes_no_streams_gets_single_calls(self, run, fake):
        async def work(call):
            return [written.version for _ in range(2) for written in await puts(call)]

        fake.serve = lambda _, context: context.abort(grpc.StatusCode.UNIMPLEMENTED, "")
        assert run(work, fake.address) == [1] * 32
        assert fake.calls == ["/evenkeel.v3.Records/Write"] * 32 and len(fake.streams) == 1

    def test_a_refused_stream_leaves_no_write_in_doubt(self, run, fake):
        fake.call = lambda _, context: refuse(context, grpc.StatusCode.UNAUTHENTICATED, "UNKNOWN_TOKEN")
        fake.serve = fake.call
        assert {type(error) for error in run(puts, fake.address)} == {evenkeel.Unauthenticated}

    def test_a_closed_port_leaves_no_write_in_doubt(self, run, fake):
        fake.server.stop(0).wait()
        assert {type(error) for error in run(puts, fake.address, timeout=2)} == {evenkeel.Unavailable}

    def test_a_sent_write_is_in_doubt_whatever_ends_the_stream(self, run, fake):
        fake.call = lambda _, context: refuse(context, grpc.StatusCode.UNAVAILABLE, "STOPPING")
        fake.respond = fake.call
        assert isinstance(run(put, fake.address, timeout=3), evenkeel.OutcomeUnknown) and len(fake.streamed) == 1

    def test_a_stream_that_does_not_open_gives_way_to_calls(self, run, fake):
        fake.serve = lambda messages, _: (b"" for _ in messages if False)
        assert run(put, fake.address).version == 1
        assert (len(fake.streams), len(fake.calls)) == (1, 1)

    def test_a_silent_stream_is_replaced_and_fails_no_attempt(self, run, fake):
        is_stuck = threading.Event()
        is_replaced = threading.Event()

        def respond_late(requests, context):
            if not is_stuck.is_set():
                is_stuck.set()
                assert is_replaced.wait(60)
            return Fake.respond(fake, requests, context)

        async def work(call):
            pending = [asyncio.ensure_future(put(call))]
            while len(fake.streams) < 2:
                await asyncio.sleep(0.1)
                pending.append(asyncio.ensure_future(put(call)))
            is_replaced.set()
            return await asyncio.gather(*pending)

        fake.respond = respond_late
        results = run(work, fake.address)
        assert {written.version for written in results} == {1}
        assert len(fake.streamed) + len(fake.calls) == len(results)

    def test_an_attempt_that_times_out_is_withdrawn(self, run, fake):
        fake.respond = lambda requests, context: Fake.respond(fake, requests, context) if fake.withdrawn else ()
        assert run(put, fake.address, attempt_timeout=2).version == 1
        assert fake.withdrawn == [fake.streamed[0].tag]

    def test_old_streams_and_connections_are_replaced_without_a_second_attempt(self, run, fake, monkeypatch):
        async def work(call):
            results = []
            while len(fake.streams) < 8:
                results += await puts(call)
            return results

        monkeypatch.setattr(_shared_stream, "_AGE_SECONDS", (0.1, 0.1))
        monkeypatch.setattr(_gateway_choice, "_REVIEW_SECONDS", (0.02, 0.02))
        results = run(work, fake.address)
        assert {written.version for written in results} == {1}
        assert len(fake.streamed) + sum("Topology" not in call for call in fake.calls) == len(results)

    def test_closing_ends_a_sent_write_as_unknown(self, run, fake, until):
        async def work(call):
            pending = asyncio.ensure_future(put(call))
            await asyncio.to_thread(until, lambda: fake.streamed)
            await call("close")
            return await pending

        fake.respond = lambda *_: ()
        assert isinstance(run(work, fake.address), evenkeel.OutcomeUnknown)

    def test_a_new_token_gets_a_new_stream(self, run, fake, tmp_path):
        async def work(call):
            await put(call)
            file.write_text("second")
            while fake.streams[-1]["authorization"] != "Bearer second":
                await put(call)

        file = tmp_path / "token"
        file.write_text("first")
        run(work, fake.address, token_file=file)
        assert len(fake.streams) == 2 and not fake.calls

    def test_a_large_write_is_a_single_call(self, run, fake):
        async def work(call):
            for size in (65_000, 66_000):
                await call("put", "key", "v" * size)

        run(work, fake.address)
        assert (len(fake.streamed), len(fake.calls)) == (1, 1)

    def test_a_call_leaves_a_silent_gateway(self, run, proxy, name):
        async def work(call):
            assert await call("increment", name) == 1
            proxy.silence()
            return await asyncio.wait_for(call("increment", name), 15)

        assert run(work, proxy.address) == 2

    def test_increments_apply_once_across_a_cut(self, run, proxy, name):
        async def count(call):
            sums = [await call("increment", name) for _ in range(10)]
            if 100 in sums:
                proxy.cut()
                proxy.restore()
            return sums + [await call("increment", name) for _ in range(10)]

        async def work(call):
            return sorted(one for sums in await asyncio.gather(*(count(call) for _ in range(32))) for one in sums)

        assert run(work, proxy.address) == list(range(1, 641))


@pytest.mark.usefixtures("always_busy")
def test_a_cancelled_write_is_withdrawn_before_the_next(fake, until):
    def respond_after_withdrawal(requests, context):
        return Fake.respond(fake, requests, context) if fake.withdrawn else ()

    async def main():
        async with aio.Client(fake.address, timeout=60, attempt_timeout=30) as client:
            cancelled = asyncio.ensure_future(client.put("key", "first"))
            await asyncio.to_thread(until, lambda: fake.streamed)
            cancelled.cancel()
            await asyncio.wait([cancelled])
            await client.put("key", "second")

    fake.respond = respond_after_withdrawal
    asyncio.run(main())
    first, _ = fake.streamed
    assert fake.withdrawn == [first.tag]


def comparable(result, name):
    """Leaves out what differs between two keys with the same history."""
    if isinstance(result, list):
        return [comparable(one, name) for one in result]
    if isinstance(result, Exception):
        return type(result), result.reason, sorted(result.metadata), str(result).replace(name, "").split("revision")[0]
    if not dataclasses.is_dataclass(result):
        return result
    varying = ("key", "partition", "position", "revision", "token", "expires_in")
    return {field: bool(value) if field in varying else comparable(value, name) for field, value in vars(result).items()}


@pytest.mark.parametrize("is_fenced", [False, True])
def test_results_and_errors_are_those_of_single_calls(run, client, name, monkeypatch, is_fenced):
    def outcomes(key, sharing_attempts, fence):
        large = key + "/large"
        client.put(large, "v" * 70_000)
        script = [
            ("get", key),
            ("delete", key),
            ("touch", key),
            ("put", key, "1"),
            ("batch", [evenkeel.Put(key, "1", evenkeel.ABSENT)]),
            ("increment", key),
            ("set_ttl", key, 600),
            ("set_ttl", key, 0),
            ("update", key, "text"),
            ("increment", key),
            ("get", key),
            ("batch", [evenkeel.Get(key), evenkeel.Put(key, "v", ttl=600), evenkeel.Check(key)]),
            ("batch", [evenkeel.Put(key, "v"), evenkeel.Delete(key)]),
            ("batch", []),
            ("get", ""),
            ("put", "", "v"),
            ("put", "k" * 10_000, "v"),
            ("get", large),
            ("batch", [evenkeel.Get(large)]),
        ]

        async def work(call):
            return [await call(*words) for words in script] + [await call("get", key + "/none", stale=True)]

        share_from(monkeypatch, sharing_attempts)
        return comparable(run(work, fence=fence), key)

    finished = []
    finish = evenkeel._shared_stream._outcome

    def record(response):
        finished.append(response.tag)
        return finish(response)

    monkeypatch.setattr(evenkeel._shared_stream, "_outcome", record)
    with client.lock(name, timeout=300) as lock:
        fence = f"{name}/0/{lock.token}" if is_fenced else ""
        assert outcomes(f"{name}/a", 1, fence) == outcomes(f"{name}/b", 100, fence) and len(finished) == 20
