"""Both clients on the shared stream: with the cluster, and with a fake gateway for what a real one does not do."""

import asyncio
import dataclasses
import inspect
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from google.protobuf.any_pb2 import Any
from google.rpc import error_details_pb2, status_pb2

import evenkeel
from evenkeel import _calls, _gateway_choice, _lane, _request_stream, aio
from evenkeel._shared_streams import SharedStreams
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
        self.peers = set()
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
            self.peers.add(context.peer())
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


@pytest.fixture
def patient(monkeypatch):
    """The fake shows no progress, so on a busy machine it would seem silent."""
    monkeypatch.setattr(_lane, "_SILENCE_MS_MIN", 60_000)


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


@pytest.mark.parametrize("reason", ["UNKNOWN_METHOD", None])
def test_an_older_gateway_is_named_with_the_remedy(fake, reason):
    code = grpc.StatusCode.UNIMPLEMENTED
    fake.call = lambda _, context: refuse(context, code, reason) if reason else context.abort(code, "")
    fake.serve = fake.call
    with evenkeel.Client(fake.address, timeout=60) as client:
        for call in (lambda: client.put("key", "value"), lambda: next(client.observe("key"))):
            with pytest.raises(evenkeel.TooOld, match="older than this client; upgrade the servers first"):
                call()


@pytest.mark.usefixtures("patient")
class TestWithoutSilence:
    def test_the_first_call_takes_a_stream_that_shows_progress(self, run, fake):
        assert run(put, fake.address).version == 1
        assert [headers["evenkeel-progress"] for headers in fake.streams] == ["true"] and not fake.calls

    def test_a_write_that_only_a_proxy_has_refused_was_not_sent(self, run, fake):
        def serve(messages, context):
            # If the client's write fails first, `grpc.aio` replaces the status with one of its own.
            next(messages)
            context.abort(grpc.StatusCode.UNAVAILABLE, "no upstream")

        fake.serve = serve
        error = run(put, fake.address, timeout=2)
        assert isinstance(error, evenkeel.Unavailable) and "no upstream" in str(error) and not fake.calls

    def test_only_stale_gets_are_single_calls_at_an_isolated_gateway(self, run, fake):
        async def work(call):
            return [await call("get", "key", stale=True) for _ in range(2)] + [await put(call)]

        fake.serve = lambda _, context: refuse(context, grpc.StatusCode.UNAVAILABLE, "NO_LEADER")
        fake.call = lambda *_: b""
        *found, error = run(work, fake.address, timeout=3)
        assert found == [None, None] and isinstance(error, evenkeel.Unavailable) and "NO_LEADER" in str(error)
        assert fake.calls == ["/evenkeel.v2.Records/Get"] * 2

    def test_a_response_that_is_too_large_is_fetched_by_a_single_call(self, run, fake):
        def respond(requests, _):
            yield v3.StreamedResponses(responses=[{"tag": requests[0].tag, "too_large": True}]).SerializeToString()

        fake.respond = respond
        fake.call = lambda *_: b""
        assert run(lambda call: call("get", "key"), fake.address) is None
        assert (len(fake.streamed), fake.calls) == (1, ["/evenkeel.v2.Records/Get"])

    def test_a_write_whose_stream_ends_keeps_its_request_id_and_fence(self, run, fake):
        def respond(requests, context):
            if len(fake.streamed) == 1:
                context.abort(grpc.StatusCode.UNAVAILABLE, "reset")
            return Fake.respond(fake, requests, context)

        fake.respond = respond
        assert run(put, fake.address, fence="pool/1/2").version == 1
        first, second = fake.streamed
        assert (first.request_id, first.operations) == (second.request_id, second.operations)
        assert first.fence.token == second.fence.token == 2

    def test_a_refused_stream_leaves_no_write_in_doubt(self, run, fake):
        fake.call = lambda _, context: refuse(context, grpc.StatusCode.UNAUTHENTICATED, "UNKNOWN_TOKEN")
        fake.serve = fake.call
        assert {type(error) for error in run(puts, fake.address)} == {evenkeel.Unauthenticated}

    def test_a_closed_port_leaves_no_write_in_doubt(self, run, fake):
        fake.server.stop(0).wait()
        assert {type(error) for error in run(puts, fake.address, timeout=2)} == {evenkeel.Unavailable}

    def test_a_sent_write_is_in_doubt_whatever_ends_the_stream(self, run, fake):
        fake.call = lambda _, context: refuse(context, grpc.StatusCode.UNAVAILABLE, "STOPPING")

        def respond(requests, context):
            fake.serve = fake.call
            fake.call(requests, context)

        fake.respond = respond
        assert isinstance(run(put, fake.address, timeout=3), evenkeel.OutcomeUnknown) and len(fake.streamed) == 1

    def test_a_write_waits_until_its_deadline_and_is_then_withdrawn(self, run, fake, until):
        async def work(call):
            error = await put(call)
            await asyncio.to_thread(until, lambda: fake.withdrawn)
            return error

        fake.respond = lambda *_: ()
        assert isinstance(run(work, fake.address, timeout=3, attempt_timeout=5), evenkeel.OutcomeUnknown)
        assert fake.withdrawn == [request.tag for request in fake.streamed] == [1]

    def test_old_streams_and_connections_are_replaced_without_a_second_attempt(self, run, fake, monkeypatch):
        async def work(call):
            results = []
            while len(fake.streams) < 8:
                results += await puts(call)
            return results

        monkeypatch.setattr(_gateway_choice, "_REVIEW_SECONDS", (0.05, 0.05))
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

    def test_large_writes_have_their_own_connection_and_huge_ones_are_single_calls(self, run, fake, monkeypatch):
        async def work(call):
            for size in (65_000, 66_000, 200_000):
                await call("put", "key", "v" * size)

        monkeypatch.setattr(_calls, "_STREAMED_BYTES_MAX", 100_000)
        run(work, fake.address)
        assert (len(fake.streamed), len(fake.peers), len(fake.calls)) == (2, 2, 1)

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


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("is_first_loop", [True, False])
def test_a_cancelled_write_is_withdrawn_before_the_next(fake, until, is_first_loop):
    def respond_after_withdrawal(requests, context):
        return Fake.respond(fake, requests, context) if fake.withdrawn else ()

    async def main():
        async with client:
            cancelled = asyncio.ensure_future(client.put("key", "first"))
            await asyncio.to_thread(until, lambda: fake.streamed)
            cancelled.cancel()
            await asyncio.wait([cancelled])
            await client.put("key", "second")

    client = aio.Client(fake.address, timeout=60, attempt_timeout=30)
    if not is_first_loop:
        asyncio.run(client.put("other", "value"))
        fake.streamed.clear()
    fake.respond = respond_after_withdrawal
    asyncio.run(main())
    first, second = fake.streamed
    assert fake.withdrawn == [first.tag]
    assert second.request_id.client_id == first.request_id.client_id
    assert second.request_id.sequence == first.request_id.sequence + 2


@pytest.mark.usefixtures("patient")
def test_writes_that_were_cancelled_unsent_need_no_barrier(fake, until):
    async def main():
        async with aio.Client(fake.address, timeout=60, attempt_timeout=30) as client:
            cancelled = [asyncio.ensure_future(client.put("key", "first")) for _ in range(3)]
            await asyncio.to_thread(until, lambda: fake.streams)
            for task in cancelled:
                task.cancel()
            await asyncio.wait(cancelled)
            may_open.set()
            await client.put("key", "second")

    may_open = threading.Event()
    serve = fake.serve
    fake.serve = lambda *arguments: may_open.wait(60) and serve(*arguments)
    asyncio.run(main())
    assert [request.operations[0].put.value for request in fake.streamed] == [b"second"]


@pytest.mark.usefixtures("patient")
def test_a_task_can_write_while_its_loop_ends(fake):
    async def clean_up_at_the_end():
        try:
            await asyncio.Event().wait()
        finally:
            written.append(await client.put("key", "last"))

    async def main():
        task = asyncio.create_task(clean_up_at_the_end())
        await client.put("key", "first")
        return task

    written = []
    client = aio.Client(fake.address, timeout=60, attempt_timeout=30)
    asyncio.run(main())
    asyncio.run(client.close())
    assert [one.version for one in written] == [1]


@pytest.mark.usefixtures("patient")
def test_a_signal_handler_can_write_while_its_thread_holds_the_lanes(fake, monkeypatch):
    def enqueue_and_signal(*arguments):
        enqueue(*arguments)
        signal.raise_signal(signal.SIGUSR1)

    enqueue = _lane.Lane.enqueue
    monkeypatch.setattr(_lane.Lane, "enqueue", enqueue_and_signal)
    with evenkeel.Client(fake.address, timeout=60, attempt_timeout=30) as client:
        before = signal.signal(signal.SIGUSR1, lambda *_: client.put("key", "handler"))
        try:
            client.put("key", "value")
        finally:
            signal.signal(signal.SIGUSR1, before)
    assert (len(fake.streamed), len(fake.calls)) == (1, 1)


@pytest.mark.usefixtures("patient")
def test_a_client_that_nobody_holds_closes_its_stream(fake, until, monkeypatch):
    ended = threading.Event()
    serve = fake.serve
    fake.serve = lambda messages, context: context.add_callback(ended.set) and serve(messages, context)
    monkeypatch.setattr(_gateway_choice, "_REVIEW_SECONDS", (600, 600))
    evenkeel.Client(fake.address, timeout=60).put("key", "value")
    until(ended.is_set)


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
    def outcomes(key, is_streamed, fence):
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

        with monkeypatch.context() as patch:
            patch.setattr(_request_stream, "_outcome", record)
            if not is_streamed:
                patch.setattr(SharedStreams, "enqueue", lambda *_: None)
            return comparable(run(work, fence=fence), key)

    finished = []
    finish = _request_stream._outcome

    def record(response):
        finished.append(response.tag)
        return finish(response)

    with client.lock(name, timeout=300) as lock:
        fence = f"{name}/0/{lock.token}" if is_fenced else ""
        assert outcomes(f"{name}/a", True, fence) == outcomes(f"{name}/b", False, fence) and len(finished) == 20
