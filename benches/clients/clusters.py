"""Clusters of three members on loopback, which all serve clients."""

import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith(("EVENKEEL_", "ETCD"))}
START_SECONDS_MAX = 120


@dataclass
class Addresses:
    # etcd's leader is first, which is the best case for a client that takes only one.
    grpc: list[str]
    http: str


def free_ports(count: int) -> list[int]:
    with ExitStack() as sockets:
        return [sockets.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


def member(system: str, node: int, ports: list[list[int]], data: Path) -> list[str]:
    """A server's arguments. Of each member's ports, the first is for clients and the second for peers."""
    client, peer, api, monitoring = ports[node]
    if system == "etcd":
        peers = ",".join(f"n{other}=http://127.0.0.1:{own[1]}" for other, own in enumerate(ports))
        urls = {"listen-client": client, "advertise-client": client, "listen-peer": peer, "initial-advertise-peer": peer}
        flags = [f"--{name}-urls=http://127.0.0.1:{port}" for name, port in urls.items()]
        # Old versions of large values would fill the default quota of 2 GB.
        flags.append(f"--quota-backend-bytes={8 << 30}")
        return [*flags, f"--name=n{node}", f"--data-dir={data}", f"--initial-cluster={peers}", "--logger=zap"]
    peers = ",".join(f"{other}=127.0.0.1:{own[1]}" for other, own in enumerate(ports))
    return [
        "broker",
        f"--cluster-node-id={node}",
        f"--cluster-brokers={peers}",
        "--cluster-partitions=12",
        f"--data-directory={data}",
        "--network-host=127.0.0.1",
        f"--network-port={peer}",
        f"--network-monitoring-port={monitoring}",
        "--gateway-enable=true",
        f"--gateway-port={client}",
        f"--gateway-api-port={api}",
    ]


def ask(command: list[str], folder: Path) -> str:
    """Repeats a command until it succeeds, and returns its output."""
    deadline = time.monotonic() + START_SECONDS_MAX
    variables = ENVIRONMENT | {"XDG_CONFIG_HOME": str(folder)}
    while (ended := subprocess.run(command, capture_output=True, text=True, env=variables, check=False)).returncode:
        if time.monotonic() > deadline:
            sys.exit(f"{' '.join(command)}: {ended.stderr}\n{(folder / 'log').read_text()[-3000:]}")
        time.sleep(0.3)
    return ended.stdout


def prepare_etcd(binary: Path, ports: list[list[int]], folder: Path) -> Addresses:
    grpc = [f"127.0.0.1:{own[0]}" for own in ports]
    etcdctl = [str(binary.with_name("etcdctl")), "--endpoints", ",".join(grpc), "endpoint"]
    ask([*etcdctl, "health"], folder)
    members = json.loads(ask([*etcdctl, "status", "--write-out=json"], folder))
    members.sort(key=lambda one: one["Status"]["leader"] != one["Status"]["header"]["member_id"])
    grpc = [one["Endpoint"] for one in members]
    return Addresses(grpc, grpc[0])


def prepare_evenkeel(binary: Path, ports: list[list[int]], folder: Path) -> Addresses:
    addresses = Addresses([f"127.0.0.1:{own[0]}" for own in ports], f"127.0.0.1:{ports[0][2]}")
    for command in (["colocate", "add", "groups/"], ["rebalance"]):
        ask([str(binary), *command, "--gateway", ",".join(addresses.grpc), "--api", addresses.http], folder)
    return addresses


@contextmanager
def cluster(system: str, binary: Path, where: str | None) -> Iterator[Addresses]:
    with ExitStack() as cleanup:
        folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="evenkeel-clients-", dir=where)))
        log, free = cleanup.enter_context((folder / "log").open("ab")), free_ports(12)
        ports = [free[node::3] for node in range(3)]
        for node in range(3):
            command = [str(binary), *member(system, node, ports, folder / str(node))]
            server = cleanup.enter_context(subprocess.Popen(command, stdout=log, stderr=log, env=ENVIRONMENT))
            cleanup.callback(server.kill)
        yield (prepare_etcd if system == "etcd" else prepare_evenkeel)(binary, ports, folder)
