"""An installed cluster of five machines, its faults, and the runner's view of it, which depends on no client."""

import asyncio
import json
import re
import signal
import ssl
from collections import Counter
from contextlib import closing
from http.client import HTTPException, HTTPSConnection
from pathlib import Path

from network import set_firewall
from processes import WAIT_SECONDS, kill, require, run, start, tail, until

HOSTS = [f"127.0.1.{node + 1}" for node in range(5)]
PROXY_HOST = "127.0.1.9"
GRPC_PORT = 26500
BROKER_PORT = 26501
API_PORT = 8080
MONITORING_PORT = 9600
# Clients use only these machines' gateways, as the shipped proxies have three.
GATEWAYS = (0, 1, 2)
# The other two machines can fail without taking a gateway along. The exposed partitions have a replica on both.
BACK_MACHINES = (3, 4)
EXPOSED = (3, 4)
SHELTERED = (1, 2, 5)


class Installation:
    """The servers of one `evenkeel init`, by the number of their machine."""

    def __init__(self, binary, folder):
        self.folder = folder
        self.secrets = folder / "prod"
        self._binary = binary
        self._servers = {}

    async def _provision(self, hosts, partitions):
        library = Path(__file__).with_name("slow_syncs.c")
        compile_ = ["cc", "-Wall", "-Werror", "-shared", "-fPIC", "-o", self.folder / "slow_syncs.so", library]
        require(await run(compile_, self.folder / "cc.log"), "a C compiler")
        await self.must("init", self.secrets, "--host", ",".join(hosts), "--partitions", partitions)
        for node in range(len(hosts)):
            await self.must("install", self.secrets / f"broker-{node}.tar", "--root", self.folder / f"machine-{node}")
        self._tls = ssl.create_default_context(cafile=self.secrets / "ca.crt")
        self._token = (self.secrets / "operator.token").read_text().strip()

    async def start(self, node):
        variables = {"LD_PRELOAD": self.folder / "slow_syncs.so", "SLOW_WHILE_THERE_IS": self._slow_flag(node)}
        command = [self._binary, "broker", "--config", self._settings(node), "--limits-threads=1"]
        self._servers[node] = await start(command, self._log(node), variables, group=_group(node))

    async def close(self):
        for process in self._servers.values():
            await kill(process)

    async def succeeds(self, *words):
        return await run([self._binary, *words], self.folder / "cli.log", {"XDG_CONFIG_HOME": self.folder})

    async def must(self, *words):
        require(await self.succeeds(*words), f"`evenkeel {words[0]}` to succeed:\n{tail(self.folder / 'cli.log')}")

    async def readiness(self, node):
        """The status of its gateway's probe, or None if that gets no response within a second."""
        status, _ = await self._http(node, MONITORING_PORT, "GET", "/actuator/health/gateway", timeout=1)
        return status

    async def requests(self, node):
        """How many requests its gateway has completed, by (method, status)."""
        series = r'(?m)^evenkeel_gateway_requests_total{method="(\w+)",status="(\w+)"} (\d+)'
        page = await self._persist("GET", "/metrics", None, node, MONITORING_PORT)
        return {(method, status): int(count) for method, status, count in re.findall(series, page)}

    async def _persist(self, method, path, body=None, node=0, port=API_PORT):
        async def attempt():
            status, text = await self._http(node, port, method, path, body)
            require(status is None or not 400 <= status < 500, f"{method} {path} to succeed: {text}")
            return status is not None and status < 300 and text

        return await until(f"a response to {method} {path}", attempt)

    async def _http(self, node, port, method, path, body=None, timeout=10):
        def exchange():
            try:
                with closing(HTTPSConnection(HOSTS[node], port, timeout=timeout, context=self._tls)) as connection:
                    connection.request(method, path, body, {"Authorization": f"Bearer {self._token}"})
                    response = connection.getresponse()
                    return response.status, response.read().decode()
            except (OSError, HTTPException) as error:
                return None, repr(error)

        return await asyncio.to_thread(exchange)

    def _log(self, node):
        return self.folder / f"server-{node}.log"

    def _slow_flag(self, node):
        return self.folder / f"slow-{node}"

    def _settings(self, node):
        return self.folder / f"machine-{node}/etc/evenkeel/broker.toml"


class Cluster(Installation):
    def __init__(self, binary, folder):
        super().__init__(binary, folder)
        self._to_restart = set()
        self._prefixes = {}

    async def install(self):
        await self._provision(HOSTS, partitions=len(HOSTS))
        await self.must("tls", "issue", self.secrets, "proxy", "--role", "read", "--host", PROXY_HOST)
        await self.heal()
        exposed = [id_ for id_, replicas in (await self.replicas()).items() if set(BACK_MACHINES) <= set(replicas)]
        require(tuple(exposed) == EXPOSED, f"the partitions {EXPOSED} on the machines {BACK_MACHINES}, not {exposed}")
        await self._find_prefixes()

    def key(self, partition, name):
        return self._prefixes[partition] + name

    async def _find_prefixes(self):
        await self._persist("POST", "/v2/colocations", json.dumps({"prefix": "k/", "segments": 1}))
        for number in range(200):
            written = json.loads(await self._persist("PUT", f"/v2/records/k/{number}/text", "text"))
            self._prefixes.setdefault(written["partitionId"], f"k/{number}/")
            if len(self._prefixes) == len(HOSTS):
                return
        require(False, "a prefix for each partition")

    # Faults

    async def stop(self, node):
        """As systemd does."""
        self._servers[node].terminate()
        status = await asyncio.wait_for(self._servers[node].wait(), WAIT_SECONDS)
        del self._servers[node]
        require(status == 0, f"broker {node} to stop cleanly:\n{tail(self._log(node))}")

    async def kill(self, node):
        await kill(self._servers.pop(node))

    def pause(self, node):
        self._servers[node].send_signal(signal.SIGSTOP)

    def resume(self, node):
        self._servers[node].send_signal(signal.SIGCONT)

    def slow_down_disk(self, node):
        self._slow_flag(node).touch()
        # Otherwise it would refuse to lead for a while after its disk has recovered.
        self._to_restart.add(node)

    async def cut_power(self, node):
        """The process dies only in `heal`, because the kernel would tell its peers."""
        host = HOSTS[node]
        await set_firewall(f"ip daddr {host} drop", f"ip saddr {host} drop", f"meta skgid {_group(node)} drop")
        self.pause(node)
        self._to_restart.add(node)

    async def cut_off_from_peers(self, node):
        outgoing = f"meta skgid {_group(node)} ip daddr != {HOSTS[node]}"
        incoming = f"meta skgid != {_group(node)} ip daddr {HOSTS[node]}"
        await set_firewall(*(f"{packets} tcp dport {BROKER_PORT} drop" for packets in (outgoing, incoming)))

    async def refuse_clients_except_at(self, node):
        others = ", ".join(HOSTS[other] for other in GATEWAYS if other != node)
        await set_firewall(f"ip daddr {{ {others} }} tcp dport {GRPC_PORT} reject with tcp reset")

    async def heal(self):
        """Ends all faults, and waits until the cluster is healthy and balanced."""
        while self._to_restart:
            await self.kill(self._to_restart.pop())
        await set_firewall()
        for node in range(len(HOSTS)):
            self._slow_flag(node).unlink(missing_ok=True)
            if node not in self._servers:
                await self.start(node)

        async def is_balanced():
            for node, process in self._servers.items():
                require(process.returncode is None, f"broker {node} to run:\n{tail(self._log(node))}")
            if not (await self.succeeds("health") and await self.succeeds("rebalance")):
                return False
            # The rows count on who leads. A doubling changes that, and no row follows it.
            leaders = await self.leaders()
            return len(leaders) > len(HOSTS) or all(leaders[node + 1] == node for node in range(len(HOSTS)))

        await until("a healthy and balanced cluster", is_balanced)

    # Observations

    async def replicas(self):
        return {one["partitionId"]: [r["nodeId"] for r in one["replicas"]] for one in await self._partitions()}

    async def leaders(self):
        return {one["partitionId"]: one["leader"] for one in await self._partitions()}

    async def _partitions(self):
        return json.loads(await self._persist("GET", "/cluster/v2/partitions"))["partitions"]

    async def values(self, prefix):
        page = json.loads(await self._persist("GET", f"/v2/records?limit=1000&prefix={prefix}"))
        require(not page["nextPageToken"], f"one page below {prefix}")
        return {record["key"]: record["value"] for record in page["records"]}

    async def failed_preconditions(self):
        """How many requests the gateways have refused for that, by (node, whether they came on a stream)."""
        counts = Counter()
        for node, requests in zip(GATEWAYS, await asyncio.gather(*map(self.requests, GATEWAYS)), strict=True):
            for (method, status), count in requests.items():
                if status == "FAILED_PRECONDITION":
                    counts[node, method == "WriteStream"] += count
        return counts


def _group(node):
    """All of a machine's outgoing connections have the source 127.0.0.1, so the firewall tells them by their group."""
    return 5000 + node
