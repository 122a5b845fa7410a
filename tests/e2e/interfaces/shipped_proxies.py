"""Tests a proxy's file from deploy/ in front of an installed cluster: `shipped_proxies.py BINARY nginx|haproxy [CHECK...]`.

Only the file's addresses and paths are changed. The callers use a name other than localhost, and never retry.
"""

import asyncio
import csv
import http.client
import http.server
import itertools
import json
import os
import re
import resource
import shutil
import signal
import socket
import ssl
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from pathlib import Path

from local_processes import ENVIRONMENT, WAIT_SECONDS, Processes, until

DEPLOY = Path(__file__).parents[3] / "deploy"
NAME = "proxy.example.net"
# What one gateway admits by default.
WATCHES, GRPC_CONNECTIONS = 10_000, 16_384
# A gateway admits as many as for gRPC, but the proxy's open files must do for both.
HTTP_CONNECTIONS = 768
SLOW_HANDSHAKE_SECONDS = 2
DATA, HEADERS, RESET, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM, END_HEADERS, ACK = 1, 4, 1
PATHS = {"Put": "/evenkeel.v1.Records/Put", "Watch": "/evenkeel.v3.Records/Watch"}


class Site:
    """Three machines with the default settings and ports, and a fourth address for the proxy."""

    def __init__(self, binary, proxy, root, processes, partitions):
        self.binary, self.proxy, self.root, self.processes = binary, proxy, root, processes
        *self.hosts, self.address = (f"127.78.{os.getpid() % 250}.{number}" for number in range(1, 5))
        self.prod = root / "prod"
        self.run("init", self.prod, "--host", ",".join(self.hosts), "--partitions", partitions)
        self.run("tls", "issue", self.prod, "proxy", "--role", "metrics", "--host", NAME)
        shutil.copy(self.prod / "proxy.key", self.prod / "proxy.crt.key")
        for node in range(3):
            self.run("install", self.prod / f"broker-{node}.tar", "--root", root / f"machine-{node}")
        self.authorization = "Bearer " + (self.prod / "app.token").read_text().strip()
        self.tls, self.tls_h2 = (ssl.create_default_context(cafile=self.prod / "ca.crt") for _ in range(2))
        self.tls_h2.set_alpn_protocols(["h2"])

    def run(self, *words):
        variables = ENVIRONMENT | {"XDG_CONFIG_HOME": str(self.root)}
        done = subprocess.run([self.binary, *map(str, words)], env=variables, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"{words}: {done.stdout}{done.stderr}"

    def start(self, node):
        settings = self.root / f"machine-{node}/etc/evenkeel/broker.toml"
        self.processes.start(f"broker-{node}", [self.binary, "broker", "--config", settings])

    @contextmanager
    def cluster(self):
        for node in range(3):
            self.start(node)
        until("a healthy cluster", lambda: self.processes.succeeds([self.binary, "health"], {}))
        with self.running_proxy():
            yield
        for node in range(3):
            self.processes.kill(f"broker-{node}")

    @contextmanager
    def running_proxy(self):
        program = shutil.which(self.proxy) or shutil.which(self.proxy, path="/usr/sbin")
        assert program, f"this test needs {self.proxy}; install Debian's package"
        text = (DEPLOY / {"nginx": "nginx.conf", "haproxy": "haproxy.cfg"}[self.proxy]).read_text()
        for name, host in zip("abc", self.hosts, strict=True):
            text = text.replace(f"{name}.example.net", host)
        text = re.sub(r"(listen|bind) :?(?=\d)", rf"\1 {self.address}:", text.replace("/etc/evenkeel", str(self.prod)))
        file = self.root / "proxy.conf"
        if self.proxy == "nginx":
            named_settings = "\n".join(re.findall(r"(?m)^#     (.*)", text))
            kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
            folders = "".join(f"{kind}_temp_path {file}.{kind};" for kind in kinds)
            main = f"daemon off; master_process off; pid {file}.pid; {named_settings}"
            text = f"{main}\nhttp {{ access_log off; {folders}\n{text}}}"
        else:
            # Debian's main file has such a socket too.
            text = f"global\n    stats socket {self.root}/proxy.socket\n{text}"
        file.write_text(text)
        self.processes.start("proxy", [program, *(["-e", "stderr", "-c"] if self.proxy == "nginx" else ["-db", "-f"]), file])

        def listens():
            self.processes.check()
            with socket.socket() as probe:
                return probe.connect_ex((self.address, 8080)) == 0

        until("the proxy to listen", listens)
        yield
        self.processes.kill("proxy")

    def haproxy_retries(self):
        """How often HAProxy has given up a connection to a gateway's gRPC port, and tried another."""
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(self.root / "proxy.socket"))
            connection.sendall(b"show stat\n")
            rows = {(row["# pxname"], row["svname"]): row for row in csv.DictReader(connection.makefile())}
        return sum(int(rows["evenkeel_grpc", "BACKEND"][column]) for column in ("wretr", "wredis"))

    def http(self):
        """A connection that fails, instead of connecting again, once the proxy has closed it."""
        connection = http.client.HTTPConnection(NAME, 8080)
        connection.auto_open = False
        plain = socket.create_connection((self.address, 8080), WAIT_SECONDS)
        connection.sock = self.tls.wrap_socket(plain, server_hostname=NAME)
        return connection

    def request(self, connection, method, path, body=None, **headers):
        connection.request(method, path, body, {"Authorization": self.authorization, **headers})
        return connection.getresponse()


def frame(kind, flags, stream, payload=b""):
    return len(payload).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + payload


class Grpc:
    """One connection of a minimal client. Each call has a queue of the data that it receives, and None at its end."""

    def __init__(self, site, reader, writer):
        self.site, self.reader, self.writer = site, reader, writer
        self.ids, self.calls = itertools.count(1, 2), {}
        window = frame(WINDOW_UPDATE, 0, 0, (1 << 30).to_bytes(4, "big"))
        writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0) + window)
        self.reading = asyncio.create_task(self.read())

    @classmethod
    async def connect(cls, site):
        return cls(site, *await asyncio.open_connection(site.address, 26500, ssl=site.tls_h2, server_hostname=NAME))

    def close(self):
        self.reading.cancel()
        self.writer.transport.abort()

    async def read(self):
        try:
            while True:
                head = await self.reader.readexactly(9)
                payload = await self.reader.readexactly(int.from_bytes(head[:3], "big"))
                kind, flags, stream = struct.unpack(">BBI", head[3:])
                if kind in (SETTINGS, PING) and not flags & ACK:
                    self.writer.write(frame(kind, ACK, 0, payload if kind == PING else b""))
                if kind == DATA and payload:
                    self.calls[stream].put_nowait(payload)
                if stream in self.calls and (kind == RESET or (kind in (DATA, HEADERS) and flags & END_STREAM)):
                    self.calls.pop(stream).put_nowait(None)
                assert kind != GOAWAY, payload
        finally:
            for received in self.calls.values():
                received.put_nowait(None)

    def call(self, method, *fields):
        """The request's fields are short strings, numbered from 1."""
        assert not self.reading.done(), self.reading.exception()
        headers = {":method": "POST", ":scheme": "https", ":authority": f"{NAME}:26500"}
        headers |= {":path": PATHS[method], "content-type": "application/grpc", "te": "trailers"}
        headers["authorization"] = self.site.authorization
        block = "".join(f"\0{len(name):c}{name}{len(value):c}{value}" for name, value in headers.items()).encode()
        message = "".join(f"{number << 3 | 2:c}{len(field):c}{field}" for number, field in enumerate(fields, 1)).encode()
        stream, body = next(self.ids), struct.pack(">BI", 0, len(message)) + message
        self.writer.write(frame(HEADERS, END_HEADERS, stream, block) + frame(DATA, END_STREAM, stream, body))
        self.calls[stream] = asyncio.Queue()
        return self.calls[stream]

    async def begin(self, method, *fields):
        """Waits for the first message. An error has none, and a proxy's page does not begin with a zero."""
        received = self.call(method, *fields)
        first = await received.get()
        assert first and first[0] == 0, f"{method} has failed: {first}"
        return received


@asynccontextmanager
async def grpc_connection(site):
    connection = await Grpc.connect(site)
    try:
        yield connection
    finally:
        connection.close()


async def many(count, begin):
    """The results of so many calls, of which a few run at a time."""
    results = []
    while len(results) < count:
        batch = asyncio.gather(*(begin() for _ in range(min(20, count - len(results)))))
        results += await asyncio.wait_for(batch, WAIT_SECONDS)
    return results


async def all_see_a_put(connection, watches):
    await asyncio.wait_for(connection.begin("Put", "watched", "changed"), WAIT_SECONDS)
    for watch in watches:
        seen = b""
        while b"changed" not in seen:
            data = await asyncio.wait_for(watch.get(), WAIT_SECONDS)
            assert data, "a watch has ended"
            seen += data


class Ready(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n")


@contextmanager
def fake_gateways(site, handler):
    """They pass the proxy's checks, and `handler` serves their HTTP port. Its first read performs the TLS handshake."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    settings = (site.root / "machine-0/etc/evenkeel/broker.toml").read_text()
    tls.load_cert_chain(*(re.search(rf'(?m)^{key} = "(.*)"', settings)[1] for key in ("certificate_file", "key_file")))
    with ExitStack() as cleanup:
        for host, port in itertools.product(site.hosts, (8080, 9600)):
            server = cleanup.enter_context(http.server.ThreadingHTTPServer((host, port), handler if port == 8080 else Ready))
            server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
            server.handle_error = lambda *_: None
            threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
            cleanup.callback(server.shutdown)
        yield


def a_request_is_repeated_only_if_that_is_safe(site):
    """Gateways that read a request and hang up, as one does that crashes."""
    received = Counter()

    class Crashing(Ready):
        def do_PUT(self):
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            received[self.command] += 1

        do_DELETE = do_POST = do_PUT

    with fake_gateways(site, Crashing), site.running_proxy():
        # In the second round every gateway has just failed, and the proxy must still try one.
        for method, body in 2 * (("PUT", "v"), ("DELETE", None), ("POST", "{}")):
            assert site.request(site.http(), method, "/v2/records/key", body).status == 502
    assert received == {"PUT": 2, "DELETE": 2, "POST": 2}, received
    return "no write that was sent is repeated"


def a_slow_handshake_fails_no_request(site):
    """Gateways that are short of CPU, as when they all get the connections of one that stops."""

    class Slow(Ready):
        def handle(self):
            time.sleep(SLOW_HANDSHAKE_SECONDS)
            super().handle()

    with fake_gateways(site, Slow), site.running_proxy():
        status = site.request(site.http(), "GET", "/v2/records/key").status
    assert status == 200, status
    return f"a request outlasts a TLS handshake of {SLOW_HANDSHAKE_SECONDS} s"


def an_abandoned_handshake_holds_up_no_call(site):
    """Callers hang up while the gateways hang, so that the proxy is left with connections that are not established."""

    def signal_gateways(number):
        for node in range(3):
            site.processes.send_signal(f"broker-{node}", number)

    async def connect(cleanup):
        return [await cleanup.enter_async_context(grpc_connection(site)) for _ in range(12)]

    async def check():
        signal_gateways(signal.SIGSTOP)
        for _ in range(4):
            async with AsyncExitStack() as cleanup:
                for connection in await connect(cleanup):
                    connection.call("Put", "key", "v")
                await asyncio.sleep(0.05)
        signal_gateways(signal.SIGCONT)
        async with AsyncExitStack() as cleanup:
            # A watch keeps its connection, so together they take all that the proxy has.
            for _ in range(3):
                watches = [connection.begin("Watch", "key") for connection in await connect(cleanup)]
                await asyncio.wait_for(asyncio.gather(*watches), WAIT_SECONDS)

    with site.cluster():
        asyncio.run(check())
        assert site.haproxy_retries() == 0, "calls have waited for a connection whose handshake never ends"
    return "no call waits for a handshake that its first caller has abandoned"


def a_rolling_restart_fails_no_request(site):
    """Each writer has its own key, whose version must be the number of its writes."""
    over, ledger, failures = threading.Event(), Counter(), []

    def over_http(key, value):
        connection, path = site.http(), f"/v2/records/{key}"

        def exchange(method, body=None):
            nonlocal connection
            if connection.sock is None:
                connection = site.http()
            response = site.request(connection, method, path, body)
            text = response.read()
            assert response.status < 300, f"{method}: {response.status} {text[:300]}"
            return text

        while not over.wait(0.01):
            assert json.loads(exchange("PUT", value))["version"] == 1
            assert json.loads(exchange("PUT", value))["version"] == 2
            assert exchange("GET") == value
            assert json.loads(exchange("DELETE"))["existed"]
            ledger[key] += 4

    async def over_grpc(keys):
        async def write(connection, key):
            while not over.is_set():
                await connection.begin("Put", key, "v")
                ledger[key] += 1
                await asyncio.sleep(0.02)

        async with grpc_connection(site) as connection:
            await asyncio.gather(*(write(connection, key) for key in keys))

    def caller(work, *arguments):
        def run():
            try:
                work(*arguments)
            except Exception as error:  # noqa: BLE001
                failures.append(repr(error))

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        return thread

    def all_make_progress():
        before = ledger.copy()
        until("every caller", lambda: failures or all(ledger[key] > before[key] + 4 for key in http_keys + grpc_keys))
        assert not failures, failures

    # A second attempt must keep the path as it was written, and a body that arrives in several parts.
    http_keys, grpc_keys = [f"http%2F//%3F{number}" for number in range(8)], [f"grpc-{number}" for number in range(16)]
    with site.cluster():
        callers = [caller(over_http, key, os.urandom(100_000 if key == http_keys[0] else 10)) for key in http_keys]
        callers.append(caller(asyncio.run, over_grpc(grpc_keys)))
        for node in range(3):
            all_make_progress()
            site.run("probe", "restart", node, "--wait")
            site.processes.stop(f"broker-{node}")
            all_make_progress()
            site.start(node)
            site.run("probe", "restart", node, "--wait", "--recovered")
        all_make_progress()
        over.set()
        for thread in callers:
            thread.join(WAIT_SECONDS)
        assert not failures, failures
        records = json.load(site.request(site.http(), "GET", "/v2/records?prefix=grpc-"))["records"]
        assert {record["key"]: record["version"] for record in records} == {key: ledger[key] for key in grpc_keys}
    return f"a rolling restart failed none of {sum(ledger.values())} requests, and each write applied once"


def a_client_with_all_watches_still_writes(site):
    async def check():
        async with grpc_connection(site) as connection:
            await all_see_a_put(connection, await many(WATCHES, lambda: connection.begin("Watch", "watched")))
            # nginx cannot share a connection to a gateway between streams.
            assert site.proxy == "nginx" or site.processes.open_files("proxy") < WATCHES / 10

    with site.cluster():
        asyncio.run(check())
    return f"a connection with {WATCHES} watches still writes, and each sees the change"


def all_connections_are_served(site):
    # The proxy needs two files for each. A machine that allows fewer than 34,000 cannot reach a gateway's limit.
    count = min(GRPC_CONNECTIONS, (resource.getrlimit(resource.RLIMIT_NOFILE)[1] - 3_000) // 2)

    async def check():
        with ExitStack() as cleanup:

            async def connect():
                connection = await Grpc.connect(site)
                cleanup.callback(connection.close)
                return await connection.begin("Watch", "watched")

            watches = await many(count, connect)
            async with grpc_connection(site) as connection:
                await all_see_a_put(connection, watches)

    with site.cluster():
        events = [site.request(site.http(), "GET", "/v2/records?key=watched", Accept="text/event-stream")
                  for _ in range(HTTP_CONNECTIONS)]
        assert Counter(response.status for response in events) == {200: HTTP_CONNECTIONS}
        asyncio.run(check())
        assert all(any(b"changed" in line for line in response) for response in events)
    return f"{count} of a gateway's {GRPC_CONNECTIONS} gRPC connections, and {HTTP_CONNECTIONS} over HTTP, each see a change"


SHARED_CHECKS = [
    a_request_is_repeated_only_if_that_is_safe,
    a_rolling_restart_fails_no_request,
    a_client_with_all_watches_still_writes,
    all_connections_are_served,
]
# nginx.conf says why it cannot wait for a slow handshake. It closes the connection of a call that is abandoned.
CHECKS = {
    "nginx": SHARED_CHECKS,
    "haproxy": [a_slow_handshake_fails_no_request, an_abandoned_handshake_holds_up_no_call, *SHARED_CHECKS],
}


def main(binary, proxy, names):
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    assert files_max >= 20_000, f"this test needs 20,000 open files, and `ulimit -Hn` allows {files_max}"
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    for check in [globals()[name] for name in names] or CHECKS[proxy]:
        # Each watched partition reports its progress. That costs the cluster CPU time, and shows nothing about a proxy.
        partitions = 3 if check is a_rolling_restart_fails_no_request else 1
        with tempfile.TemporaryDirectory(prefix="evenkeel-proxy-") as root, Processes(Path(root)) as processes:
            print(f"behind {proxy}: {check(Site(binary, proxy, Path(root), processes, partitions))}", flush=True)


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    main(os.path.abspath(sys.argv[1]), sys.argv[2], sys.argv[3:])
