"""A real broker and gateway with tokens, and the suite's own view of them, which does not depend on the client."""

import asyncio
import json
import ssl
import tempfile
import uuid
from contextlib import AsyncExitStack, closing
from functools import partial
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from urllib.parse import quote

from balancer import balance
from processes import WAIT_SECONDS, environment, reserve_port, start, stop, until


class Cluster:
    def __init__(self, binary, partitions=1, tls=False, data="", brokers=1, lease=None, replicas=None):
        """`data` has settings for the broker's section of that name. Further brokers have roles such as `broker1`."""
        self.binary, self._partitions, self._tls, self._data = str(Path(binary).resolve()), partitions, tls, data
        self._cleanup, self._tokens, self._processes = AsyncExitStack(), {}, {}
        self._colocating, self._lease, self._replicas = asyncio.Lock(), lease, replicas or brokers
        self._other_api_ports, self._brokers = [], ["broker", *(f"broker{node}" for node in range(1, brokers))]

    async def __aenter__(self):
        async with AsyncExitStack() as unless_started:
            unless_started.push_async_exit(self._cleanup)
            self.folder = Path(self._cleanup.enter_context(tempfile.TemporaryDirectory(prefix="evenkeel-conformance-")))
            self.port, self.api_port, *self._ports = (reserve_port(self._cleanup) for _ in range(5))
            self._further_ports = [[reserve_port(self._cleanup) for _ in range(2)] for _ in self._brokers[1:]]
            self.ca_file = str(self.folder / "ca/ca.crt") if self._tls else None
            if self._tls:
                hosts = ["--broker", "127.0.0.1"] * len(self._brokers)
                await self.run("tls", "init", self.folder / "ca", *hosts, "--gateway-host", "localhost")
            self.token_file = await self._issue("suite", "write,operate")
            for role in (*self._brokers, "gateway"):
                await self.start(role)
            await self.wait_until_ready()
            unless_started.pop_all()
        return self

    async def __aexit__(self, *_):
        await self._cleanup.aclose()

    async def start(self, role):
        ports, gateway_monitoring = [self._ports[:2], *self._further_ports], self._ports[2]
        brokers = [f"{node}=127.0.0.1:{port}" for node, (port, _) in enumerate(ports)]
        settings = [f"cluster.brokers = {json.dumps(brokers)}", f'auth.tokens_file = "{self.folder}/tokens"']
        if role in self._brokers:
            node = self._brokers.index(role)
            (broker_port, broker_monitoring), data = ports[node], self.folder / f"data{node or ''}"
            settings += [f"cluster.node_id = {node}", f"cluster.partitions = {self._partitions}"]
            settings += [f"cluster.replication_factor = {self._replicas}", f'data.directory = "{data}"']
            settings += [f"network.port = {broker_port}", f"network.monitoring_port = {broker_monitoring}"]
            settings += [f"data.{line}" for line in self._data.splitlines()]
            settings += [f'raft.lease = "{self._lease}"'] if self._lease else []
        else:
            settings += [f"network.port = {self.port}", f"network.api_port = {self.api_port}"]
            settings += [f"network.monitoring_port = {gateway_monitoring}"]
        if self._tls:
            own = self.folder / (f"ca/broker-{node}" if role in self._brokers else "ca/gateway-0")
            settings += [f'tls.ca_file = "{self.ca_file}"', f'tls.certificate_file = "{own}.crt"']
            settings += [f'tls.key_file = "{own}.key"']
        file = self.folder / f"{role}.toml"
        file.write_text("\n".join([*settings, "limits.threads = 1"]))
        command = [self.binary, "broker" if role in self._brokers else role, "--config", file]
        self._processes[role] = await start(command, self.folder / f"{role}.log", self._cleanup)

    @property
    def gateway_ports(self):
        """By the default port that each stands for."""
        return {"26500": self.port, "8080": self.api_port, "9600": self._ports[2]}

    async def kill(self, role):
        await stop(self._processes[role])

    async def balance(self):
        """Starts a second gateway, and makes `port` lead to both."""
        first = self.port
        self._other_api_ports.append(self.api_port)
        self.port, self.api_port, self._ports[2], shared = (reserve_port(self._cleanup) for _ in range(4))
        await self.start("gateway")
        await self.wait_until_ready()
        self._cleanup.callback((await balance(shared, [first, self.port])).close)
        self.port = shared

    async def replace_gateway(self):
        """Moves the broker to a port that only a new gateway knows. The old one runs on, isolated."""
        await self.kill("broker")
        self.port, self.api_port, *self._ports = (reserve_port(self._cleanup) for _ in range(5))
        await self.start("broker")
        await self.start("gateway")
        await self.wait_until_ready()

    async def wait_until_ready(self):
        async def probe():
            for role, process in self._processes.items():
                assert process.returncode is None, (self.folder / f"{role}.log").read_text()
            written, listed = (
                await self.http("PUT", "/v2/records/ready?ttlMs=1000"),
                await self.http("GET", "/v2/records"),
            )
            return max(written, listed)

        await until(probe, lambda response: response[0] < 300)

    async def run(self, *words, **variables):
        """Runs a command of the binary, and returns its output."""
        pipe, variables = asyncio.subprocess.PIPE, environment(XDG_CONFIG_HOME=str(self.folder), **variables)
        process = await asyncio.create_subprocess_exec(self.binary, *words, stdout=pipe, stderr=pipe, env=variables)
        self._cleanup.push_async_callback(stop, process)
        output, errors = await process.communicate()
        assert process.returncode == 0, errors.decode()
        return output.decode()

    async def issue(self, name):
        """Returns the file of a new token that may write, once the gateway accepts it."""
        file = await self._issue(name, "write")
        await self._await_status(self._tokens[name][1], 200)
        return file

    async def revoke(self, name):
        _, secret = self._tokens.pop(name)
        self._publish_tokens()
        await self._await_status(secret, 401)

    async def http(self, method, path, body=None, token=None, port=None, headers=()):
        """Returns the status and the body. Without a response, the status is 599."""

        def exchange():
            try:
                with closing(self._request(method, path, body, token, port, headers)) as connection:
                    response = connection.getresponse()
                    return response.status, response.read().decode()
            except (OSError, HTTPException) as error:
                return 599, repr(error)

        return await asyncio.to_thread(exchange)

    async def get(self, key):
        status, body = await self._persist("GET", f"/v2/records/{quote(key)}")
        assert status in (200, 404), body
        return body if status == 200 else None

    async def put(self, key, value, ttl_ms=None):
        await self._succeed("PUT", f"/v2/records/{quote(key)}" + (f"?ttlMs={ttl_ms}" if ttl_ms else ""), value)

    async def delete(self, key):
        await self._succeed("DELETE", f"/v2/records/{quote(key)}")

    async def batch(self, key, values):
        operations = [{"put": {"key": key, "value": value}} for value in values]
        await self._succeed("POST", "/v2/batch", json.dumps({"operations": operations}))

    async def page(self, prefix):
        return json.loads(await self._succeed("GET", f"/v2/records?limit=1000&prefix={quote(prefix)}"))

    async def keys(self, prefix):
        return [record["key"] for record in (await self.page(prefix))["records"]]

    async def colocate(self, prefix):
        rule = json.dumps({"prefix": prefix, "segments": 0})
        async with self._colocating:
            await self._succeed("POST", "/v2/colocations", rule)

    async def members(self, pool):
        status, body = await self._persist("GET", f"/v1/pools/{pool}")
        assert status in (200, 404), body
        return json.loads(body).get("members", [])

    async def next_event(self, prefix, cursor, port=None):
        """The value and the cursor of the first change after a cursor, from the HTTP API."""

        def read():
            headers, event = {"Accept": "text/event-stream", "Last-Event-ID": cursor}, {}
            with closing(
                self._request("GET", f"/v2/records?prefix={quote(prefix)}", None, None, port, headers)
            ) as open_:
                response = open_.getresponse()
                assert response.status == 200, response.read()
                while (line := response.readline().decode()) and (line.strip() or "data" not in event):
                    name, _, value = line.partition(":")
                    event[name] = value.strip()
            return json.loads(event["data"])["value"], event["id"]

        return await asyncio.to_thread(read)

    def _request(self, method, path, body, token, port, headers=()):
        if self._tls:
            context = ssl.create_default_context(cafile=self.ca_file)
            connection = HTTPSConnection("localhost", port or self.api_port, timeout=WAIT_SECONDS, context=context)
        else:
            connection = HTTPConnection("127.0.0.1", port or self.api_port, timeout=WAIT_SECONDS)
        authorization = {"Authorization": f"Bearer {token or self._tokens['suite'][1]}"}
        connection.request(method, path, body, authorization | dict(headers))
        return connection

    async def _persist(self, method, path, body=None):
        """Repeats a request that times out on a busy machine."""
        once = {"Idempotency-Key": uuid.uuid4().hex} if method != "GET" and "colocations" not in path else {}
        return await until(lambda: self.http(method, path, body, headers=once), lambda response: response[0] < 500)

    async def _succeed(self, method, path, body=None):
        status, text = await self._persist(method, path, body)
        assert status < 300, f"{method} {path}: {text}"
        return text

    async def _issue(self, name, roles):
        file = self.folder / f"{name}.token"
        line = await self.run("token", f"t{len(list(self.folder.glob('*.token')))}", "--role", roles, "--out", file)
        self._tokens[name] = (line, file.read_text().strip())
        self._publish_tokens()
        return file

    def _publish_tokens(self):
        (self.folder / "tokens.new").write_text("".join(line for line, _ in self._tokens.values()))
        (self.folder / "tokens.new").replace(self.folder / "tokens")

    async def _await_status(self, token, status):
        for port in (self.api_port, *self._other_api_ports):
            ask = partial(self.http, "GET", "/cluster/v2/caller", token=token, port=port)
            await until(ask, lambda response: response[0] == status)
