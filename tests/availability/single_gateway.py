"""The cluster of the rows of recovery: one broker, and a gateway in a process of its own that can fail alone."""

import json
import signal
import tomllib

from cluster import BROKER_PORT, GRPC_PORT, HOSTS, Installation
from processes import kill, require, run, start, tail, until

BROKER = 0
GATEWAY = 1
WRITE_METHODS = ("Put", "Batch", "WriteStream")
# With these, the gateway asks for another attempt.
REFUSALS = ("RESOURCE_EXHAUSTED", "UNAVAILABLE")


class SingleGateway(Installation):
    """The servers cost little, so that a client can show what it can do. The runner uses the broker's own gateway."""

    address = f"{HOSTS[GATEWAY]}:{GRPC_PORT}"

    async def install(self):
        await self._provision(HOSTS[:1], partitions=3)
        await self.must("tls", "issue", self.secrets, "gateway", "--role", "gateway", "--host", HOSTS[GATEWAY])
        broker = tomllib.loads(self._settings(BROKER).read_text())
        settings = {
            "cluster.brokers": [f"{BROKER}={HOSTS[BROKER]}:{BROKER_PORT}"],
            "network.host": HOSTS[GATEWAY],
            "tls.certificate_file": str(self.secrets / "gateway.crt"),
            "tls.key_file": str(self.secrets / "gateway.key"),
            "tls.ca_file": broker["tls"]["ca_file"],
            "auth.tokens_file": broker["auth"]["tokens_file"],
        }
        lines = [f"{key} = {json.dumps(value)}\n" for key, value in settings.items()]
        (self.folder / "gateway.toml").write_text("".join(lines))
        await self.start(BROKER)
        await until("a healthy cluster", lambda: self.succeeds("health"))
        await self.start_gateway()

    async def start_gateway(self):
        command = [self._binary, "gateway", "--config", self.folder / "gateway.toml", "--limits-threads=1"]
        process = self._servers[GATEWAY] = await start(command, self._log(GATEWAY))

        async def is_ready():
            require(process.returncode is None, f"the gateway to run:\n{tail(self._log(GATEWAY))}")
            return await self.readiness(GATEWAY) in (200, 204)

        await until("the gateway to be ready", is_ready)

    async def kill_gateway(self):
        await kill(self._servers.pop(GATEWAY))

    def pause_gateway(self):
        self._servers[GATEWAY].send_signal(signal.SIGSTOP)

    def resume_gateway(self):
        self._servers[GATEWAY].send_signal(signal.SIGCONT)

    async def writes(self):
        """How many writes have reached the gateway since its start, and how many of them it has refused."""
        counts = await self.requests(GATEWAY)
        statuses = [(status, count) for (method, status), count in counts.items() if method in WRITE_METHODS]
        return sum(count for _, count in statuses), sum(count for status, count in statuses if status in REFUSALS)

    async def count_records(self, prefix):
        output = self.folder / "count.log"
        output.unlink(missing_ok=True)
        command = [self._binary, "list", "--count", "--prefix", prefix]
        require(await run(command, output, {"XDG_CONFIG_HOME": self.folder}), f"a count of records:\n{tail(output)}")
        return int(output.read_text().replace(",", ""))
