"""An HTTP/2 proxy in front of a gateway, which injects faults into connections and into single calls.

It passes frames on as they are, so a client sees the gateway's own settings, pings and flow control. Only headers are
encoded again, without compression. Streams then share no state, and one can be held back or replaced. The
responses on a shared stream are also encoded again, so that a fault can befall one of them.
"""

import asyncio
import base64
import math
import time
from contextlib import suppress
from dataclasses import dataclass, field

import hpack

import streamed
from streamed import encode

DATA, HEADERS, RST_STREAM, WINDOW_UPDATE, CONTINUATION = 0, 1, 3, 8, 9
END_STREAM, END_HEADERS, PADDED, PRIORITY = 0x1, 0x4, 0x8, 0x20
PREFACE_BYTES = 24
# A gRPC status, and an error code of HTTP/2.
UNIMPLEMENTED, INTERNAL_ERROR = 12, 2
SHARED_STREAM = "/evenkeel.v3.Requests/Stream"

# What can happen to a response, besides being replaced by `http_status` or `grpc_status`.
# A shared stream shows progress while it holds a response, and nothing at all in silence. For a call the two are the same.
DISCONNECT, HOLD, SILENCE = "disconnect", "hold", "silence"
FRAME_BYTES_MAX, PROGRESS_SECONDS = 16_384, 0.1


def http_status(code):
    """A proxy's error page."""
    return ((":status", str(code)), ("content-type", "text/html"))


def grpc_status(code):
    """A proxy's own gRPC status, which has no details."""
    return ((":status", "200"), ("content-type", "application/grpc"), ("grpc-status", str(code)))


def overloaded():
    """A gateway's refusal for lack of capacity."""

    def detail(name, content):
        return encode(3, encode(1, b"type.googleapis.com/google.rpc." + name) + encode(2, content))

    # google.rpc.Status with the code 8, and a delay of one second.
    message = "the gateway is at its limit"
    status = b"\x08\x08" + encode(2, message.encode())
    status += detail(b"ErrorInfo", encode(1, b"TOO_MANY_IN_FLIGHT") + encode(2, b"evenkeel"))
    status += detail(b"RetryInfo", encode(1, b"\x08\x01"))
    details = base64.b64encode(status).decode().rstrip("=")
    return (*grpc_status(8), ("grpc-message", message), ("grpc-status-details-bin", details))


def frame(kind, flags, stream, payload):
    return len(payload).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + payload


def headers_frame(flags, stream, headers):
    block = hpack.Encoder().encode([hpack.NeverIndexedHeaderTuple(*header) for header in headers], huffman=False)
    return frame(HEADERS, flags & END_STREAM | END_HEADERS, stream, block)


@dataclass
class Fault:
    """Befalls the responses to requests whose path or body contains `marker`, so the gateway has served those.

    On a shared stream, a hold or an overload befalls only that request. Any other fault befalls the rest of the stream.
    """

    marker: bytes
    effect: object
    times: float
    struck: asyncio.Event = field(default_factory=asyncio.Event)
    held: list = field(default_factory=list)

    def end(self):
        """Delivers what was held."""
        self.times, self.effect = 0, None
        for deliver in self.held:
            deliver()
        self.held.clear()


@dataclass
class KeptRequest:
    """The proxy passes nothing more of the connection on which this comes, and only later this one frame."""

    marker: bytes
    struck: asyncio.Event = field(default_factory=asyncio.Event)
    send: object = None
    response: asyncio.Future = field(default_factory=asyncio.Future)

    async def deliver(self):
        """Returns the gateway's response."""
        self.send()
        return await self.response


@dataclass
class Exchange:
    path: str
    request: bytes = b""
    pace: str | None = None
    response_bytes: int = 0
    fault: Fault | None = None
    connection: object = None
    is_forwarded: bool = True
    has_response: bool = False
    is_replaced: bool = False
    shared: SharedStream | None = None


@dataclass
class SharedStream:
    inbound: streamed.Messages = field(default_factory=streamed.Messages)
    outbound: streamed.Messages = field(default_factory=lambda: streamed.Messages(FRAME_BYTES_MAX))
    # By tag. A withdrawal leaves its request in place.
    requests: dict = field(default_factory=dict)
    held: set = field(default_factory=set)
    window: int = 0
    shows_progress: bool = False


class Proxy:
    def __init__(self, port, upstream, host="127.0.0.1"):
        self.host, self.port, self.upstream, self.address = host, port, upstream, f"{host}:{port}"
        # Seconds, each way.
        self.latency = 0
        # Of all connections and both directions together. Connections take turns, frame by frame.
        self.bytes_per_second, self.link = None, asyncio.Lock()
        self.is_silent = False
        self.stalled_until = 0
        self.accepted = 0
        self.first_accepted_at = math.inf
        # Responds as a gateway does that is older than the client, and knows none of its methods in `evenkeel.v3`.
        self.is_old = False
        # Limits what the gateway allows a shared stream.
        self.window_max = math.inf
        self.to_keep = None
        # Responds to every new call with 503, as a proxy does whose gateways are all down.
        # A shared stream ends at its next request.
        self.has_no_gateway = False
        self.exchanges, self.faults, self._connections, self._server = [], [], set(), None

    async def up(self):
        self._server = await asyncio.start_server(self._serve, self.host, self.port)

    def down(self):
        """Refuses connections, and breaks those that are open."""
        self._server.close()
        self.disconnect()

    def refuse_connections(self):
        """Leaves the open ones alone, as a Kubernetes Service without ready pods does."""
        self._server.close()

    def disconnect(self):
        for connection in list(self._connections):
            connection.close()

    def inject(self, marker, effect, times=math.inf):
        self.faults.append(Fault(marker.encode(), effect, times))
        return self.faults[-1]

    def keep_request(self, marker):
        self.to_keep = KeptRequest(marker.encode())
        return self.to_keep

    def shared_streams(self):
        return [exchange for exchange in self.exchanges if exchange.path == SHARED_STREAM]

    def reset_shared_streams(self):
        """Their connections stay open."""
        for connection in self._connections:
            connection.reset(SHARED_STREAM)

    def silence_shared_streams(self):
        """As when a proxy has sent those to a machine that loses power, and sends new calls to another."""
        for stream in self.shared_streams():
            stream.fault = Fault(b"", SILENCE, 0)

    def attempts(self, marker):
        """The calls and the requests on shared streams that contain this text."""
        return [
            exchange
            for exchange in self.exchanges
            for request in (exchange.shared.requests.values() if exchange.shared else [exchange.request])
            if marker.encode() in request
        ]

    def fault_for(self, request):
        """A fault counts only once it meets a response, because the client may give up an attempt before."""
        fault = next((fault for fault in self.faults if fault.times > 0 and fault.marker in request), None)
        if fault:
            fault.times -= 1
        return fault

    def stall(self, seconds):
        """Delivers nothing for so long, and then everything."""
        self.stalled_until = time.monotonic() + seconds

    def silence_open_streams(self):
        """Their connections still pass pings and new calls."""
        for exchange in self.exchanges:
            exchange.fault = Fault(b"", SILENCE, 0)

    def silence_open_connections(self):
        """As when a machine loses power, and a load balancer sends new connections to another."""
        for connection in self._connections:
            connection.fall_silent()

    def cut_power(self):
        """The same, and clients do not even learn that the gateway has closed its end."""
        self.silence_open_connections()
        for connection in self._connections:
            connection.passes_close = False

    async def _serve(self, reader, writer):
        self.accepted += 1
        self.first_accepted_at = min(self.first_accepted_at, time.monotonic())
        with suppress(OSError):
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self.upstream)
            connection = Connection(self, Pipe(self, writer), Pipe(self, far_writer))
            self._connections.add(connection)
            if self._server.is_serving():
                await connection.run(reader, far_reader)
            connection.close()
            self._connections.remove(connection)
        writer.close()


class Pipe:
    """One direction of a connection."""

    def __init__(self, proxy, writer):
        self._proxy, self._writer, self._queue = proxy, writer, asyncio.Queue()
        self._task = asyncio.create_task(self._deliver())

    def send(self, data):
        if not self._proxy.is_silent:
            self._queue.put_nowait((max(time.monotonic() + self._proxy.latency, self._proxy.stalled_until), data))

    def close(self):
        self._task.cancel()
        self._writer.transport.abort()

    async def _deliver(self):
        while True:
            due, data = await self._queue.get()
            if due > time.monotonic():
                await asyncio.sleep(due - time.monotonic())
            if rate := self._proxy.bytes_per_second:
                async with self._proxy.link:
                    await asyncio.sleep(len(data) / rate)
            if not self._writer.is_closing():
                self._writer.write(data)


class Connection:
    def __init__(self, proxy, to_client, to_gateway):
        self._proxy, self._to_client, self._to_gateway = proxy, to_client, to_gateway
        self._streams, self.passes_close, self._is_closed = {}, True, False
        self._kept = None

    def close(self):
        self._is_closed = True
        self._to_client.close()
        self._to_gateway.close()

    def fall_silent(self):
        self._to_client.send = self._to_gateway.send = lambda _: None

    def reset(self, path):
        for stream, exchange in self._streams.items():
            if exchange.path == path and exchange.is_forwarded:
                self._reset(stream, exchange)

    def _reset(self, stream, exchange):
        exchange.is_forwarded, exchange.is_replaced = False, True
        for pipe in (self._to_client, self._to_gateway):
            pipe.send(frame(RST_STREAM, 0, stream, INTERNAL_ERROR.to_bytes(4, "big")))

    async def run(self, from_client, from_gateway):
        with suppress(asyncio.IncompleteReadError):
            self._to_gateway.send(await from_client.readexactly(PREFACE_BYTES))
            await asyncio.gather(self._pump(from_client, self._request), self._pump(from_gateway, self._response))

    async def _pump(self, reader, handle):
        decoder = hpack.Decoder()
        decoder.max_allowed_table_size = 1 << 20
        with suppress(OSError, asyncio.IncompleteReadError):
            while True:
                kind, flags, stream, payload = await read_frame(reader)
                if kind == HEADERS:
                    headers = decoder.decode(await read_header_block(reader, flags, payload))
                    handle(kind, stream, headers, headers_frame(flags, stream, headers))
                else:
                    handle(kind, stream, payload, frame(kind, flags, stream, payload))
        if (self.passes_close or handle == self._request) and not self._kept:
            self.close()

    def _request(self, kind, stream, content, encoded):
        if self._kept:
            return None
        if kind == DATA and self._proxy.to_keep and self._proxy.to_keep.marker in content:
            self._kept, self._proxy.to_keep = self._proxy.to_keep, None
            self._kept.send = lambda: self._to_gateway.send(encoded)
            return self._kept.struck.set()
        if kind == HEADERS and stream not in self._streams:
            self._streams[stream] = exchange = Exchange(dict(content)[":path"], connection=self)
            exchange.pace = dict(content).get("evenkeel-pace")
            self._proxy.exchanges.append(exchange)
            if exchange.path == SHARED_STREAM:
                exchange.shared = SharedStream()
            if self._proxy.is_old and exchange.path.startswith("/evenkeel.v3."):
                exchange.is_forwarded = False
                self._to_client.send(headers_frame(END_STREAM, stream, grpc_status(UNIMPLEMENTED)))
            elif self._proxy.has_no_gateway and not exchange.shared:
                exchange.is_forwarded = False
                self._to_client.send(headers_frame(END_STREAM, stream, http_status(503)))
        exchange = self._streams.get(stream)
        if exchange and not exchange.is_forwarded:
            return discard(kind, content, self._to_client)
        if exchange and exchange.shared and kind == RST_STREAM:
            exchange.is_forwarded, exchange.is_replaced = False, True
        if kind == DATA:
            exchange.request += content
            for message, _ in exchange.shared.inbound.feed(content) if exchange.shared else ():
                for tag, request in streamed.tagged(message):
                    exchange.shared.requests.setdefault(tag, request)
                    if tag and self._proxy.has_no_gateway:
                        return self._reset(stream, exchange)
        return self._to_gateway.send(encoded)

    def _response(self, kind, stream, content, encoded):
        if self._kept:
            if kind == DATA and any(tag for tag, _ in streamed.tagged(content[streamed.PREFIX_BYTES :])):
                self._kept.response.set_result(content)
                self.close()
            return None
        exchange = self._streams.get(stream)
        if exchange and exchange.is_replaced:
            return discard(kind, content, self._to_gateway)
        if not exchange or kind not in (HEADERS, DATA, RST_STREAM):
            return self._to_client.send(encoded)
        if kind == HEADERS and not exchange.has_response and not exchange.shared and not exchange.fault:
            exchange.fault = self._proxy.fault_for(exchange.path.encode() + exchange.request)
        if kind == DATA:
            exchange.response_bytes += len(content)
        elif exchange.shared and exchange.shared.held:
            # The gateway's status must not overtake a response, because it says that the rest was not started.
            return self._reset(stream, exchange)
        if kind != DATA or not exchange.shared:
            return self._pass(stream, exchange, encoded)
        for message, part in exchange.shared.outbound.feed(content):
            if part:
                self._pass(stream, exchange, frame(DATA, 0, stream, part))
            else:
                exchange.shared.window = min(streamed.window(message), self._proxy.window_max)
                responses = [self._shared_response(stream, exchange, *one) for one in streamed.tagged(message)]
                self._pass_responses(stream, exchange, [response for response in responses if response])
        return None

    def _shared_response(self, stream, exchange, tag, response):
        """What the client gets in its place, if anything."""
        shared = exchange.shared
        # This is the response to a withdrawal.
        if tag in shared.held:
            shared.held.remove(tag)
            return response
        fault = not exchange.fault and tag and self._proxy.fault_for(exchange.path.encode() + shared.requests[tag])
        if not fault:
            return response
        fault.struck.set()
        if fault.effect == overloaded():
            return streamed.overloaded(tag)
        if fault.effect != HOLD:
            exchange.fault = fault
            return response

        def deliver():
            shared.held.discard(tag)
            self._pass_responses(stream, exchange, [response])

        shared.held.add(tag)
        fault.held.append(deliver)
        if not shared.shows_progress:
            self._show_progress(stream, exchange)
        return None

    def _show_progress(self, stream, exchange):
        """The gateway has responded, so it shows none."""
        exchange.shared.shows_progress = bool(exchange.shared.held) and exchange.is_forwarded and not self._is_closed
        if exchange.shared.shows_progress:
            self._pass_responses(stream, exchange, [])
            asyncio.get_running_loop().call_later(PROGRESS_SECONDS, self._show_progress, stream, exchange)

    def _pass_responses(self, stream, exchange, responses):
        shared = exchange.shared
        if exchange.is_replaced or not exchange.is_forwarded:
            return
        if not shared.outbound.is_between_messages():
            asyncio.get_running_loop().call_later(0.01, self._pass_responses, stream, exchange, responses)
            return
        message = streamed.responses(responses, shared.window + len(shared.held))
        for start in range(0, len(message), FRAME_BYTES_MAX):
            self._pass(stream, exchange, frame(DATA, 0, stream, message[start : start + FRAME_BYTES_MAX]))

    def _pass(self, stream, exchange, encoded):
        """Sends a frame to the client, unless the exchange has a fault."""
        fault, is_first, exchange.has_response = exchange.fault, not exchange.has_response, True
        if exchange.is_replaced:
            return None
        if not fault or not fault.effect:
            return self._to_client.send(encoded)
        fault.struck.set()
        if fault.effect in (HOLD, SILENCE):
            return fault.held.append(lambda: self._to_client.send(encoded))
        if fault.effect == DISCONNECT:
            return self.close()
        exchange.is_replaced = True
        # Trailers have no pseudo-headers.
        headers = [header for header in fault.effect if is_first or not header[0].startswith(":")]
        return self._to_client.send(headers_frame(END_STREAM, stream, headers))


def discard(kind, payload, to_sender):
    """The sender gets back the connection's window that the frame took."""
    if kind == DATA and payload:
        to_sender.send(frame(WINDOW_UPDATE, 0, 0, len(payload).to_bytes(4, "big")))


async def read_frame(reader):
    head = await reader.readexactly(9)
    payload = await reader.readexactly(int.from_bytes(head[:3], "big"))
    return head[3], head[4], int.from_bytes(head[5:], "big"), payload


async def read_header_block(reader, flags, payload):
    block = payload[1 : len(payload) - payload[0]] if flags & PADDED else payload
    block = block[5:] if flags & PRIORITY else block
    while not flags & END_HEADERS:
        kind, flags, _, more = await read_frame(reader)
        assert kind == CONTINUATION
        block += more
    return block
