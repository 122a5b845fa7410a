"""The monitors of all four languages share one pool while brokers are killed and rebalanced: `shared_pool.py BINARY`.

By their own logs, no shard may ever have two owners. It needs a Python with the client, and the Rust example beside BINARY.
"""

import itertools
import math
import subprocess
import sys
import tempfile
from collections import Counter, defaultdict
from contextlib import ExitStack
from pathlib import Path

from local_processes import Processes, reserve_port, until

ROOT = Path(__file__).resolve().parents[3]
SHARDS, BROKERS = 24, 3
# A monitor that is stalled for longer could not unload in time.
TIMEOUT_SECONDS = 60


def ownerships(lines):
    """Maps each grant, as (shard, token), to [when it was loaded, when it was unloaded]."""
    found = {}
    for at, event, shard, token in map(str.split, lines):
        grant = (int(shard), int(token))
        if event == "load":
            assert grant not in found, f"{grant} was loaded twice"
            found[grant] = [int(at), math.inf]
        elif event == "unload":
            found[grant][1] = int(at)
    return found


def count_handovers(logs):
    """Fails if two ownerships of a shard overlap, or its tokens go back. Counts by the old and the new owner."""
    shards, handovers = defaultdict(list), Counter()
    for name, lines in logs.items():
        for (shard, token), (loaded, unloaded) in ownerships(lines).items():
            shards[shard].append((loaded, unloaded, token, name))
    for shard, owners in shards.items():
        for old, new in itertools.pairwise(sorted(owners)):
            assert old[1] <= new[0] and old[2] < new[2], f"shard {shard} had two owners: {old} and {new}"
            handovers[old[3], new[3]] += 1
    return handovers


class Fleet:
    def __init__(self, binary, monitors, cleanup):
        self.binary, self.monitors = binary, monitors
        self.folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="evenkeel-shared-pool-")))
        self.ports = [[reserve_port(cleanup) for _ in range(4)] for _ in range(BROKERS)]
        self.processes = cleanup.enter_context(Processes(self.folder))
        self.gateways = {"EVENKEEL_GATEWAY": ",".join(f"127.0.0.1:{ports[2]}" for ports in self.ports)}

    def start_broker(self, node):
        """Each has a gateway, so a kill also breaks the monitors' connections."""
        brokers = ",".join(f"{other}=127.0.0.1:{ports[0]}" for other, ports in enumerate(self.ports))
        names = ("network-port", "network-monitoring-port", "gateway-port", "gateway-api-port")
        flags = [f"--{name}={port}" for name, port in zip(names, self.ports[node], strict=True)]
        flags += [f"--cluster-node-id={node}", f"--cluster-brokers={brokers}", "--cluster-partitions=3"]
        flags += [f"--data-directory={self.folder}/data-{node}", "--network-host=127.0.0.1", "--gateway-enable=true"]
        flags += ["--raft-lease=4s", "--limits-threads=1"]
        self.processes.start(f"broker-{node}", [self.binary, "broker", *flags])

    def start_monitor(self, name):
        variables = self.gateways | {"DEPLOYMENTS": str(SHARDS), "TIMEOUT_SECONDS": str(TIMEOUT_SECONDS)}
        self.processes.start(name, [*self.monitors[name], name], variables)

    def logs(self):
        return {name: self.processes.output(name) for name in self.monitors}

    def shares(self):
        return {name: [end for _, end in ownerships(lines).values()].count(math.inf) for name, lines in self.logs().items()}

    def repeat(self, node, words, holds=lambda: True):
        """Repeats a command at a broker's gateway until it succeeds, and then `holds`."""
        variables = self.gateways | {"EVENKEEL_API": f"127.0.0.1:{self.ports[node][3]}"}

        def attempt():
            self.processes.check()
            return self.processes.succeeds([self.binary, *words.split()], variables) and holds()

        until(f"`evenkeel {words}` to have its effect", attempt)

    def share_evenly(self, node):
        even = {SHARDS // len(self.monitors)}
        self.repeat(node, "pools rebalance deployments", lambda: set(self.shares().values()) == even)


def run(fleet):
    for node in range(BROKERS):
        fleet.start_broker(node)
    fleet.repeat(0, "lock ready -- true")
    for name in fleet.monitors:
        fleet.start_monitor(name)
    fleet.share_evenly(0)
    # Each monitor hands all its shards over during a failover, and gets its share back during a rebalance.
    for turn, name in enumerate(fleet.monitors):
        killed, other = turn % BROKERS, (turn + 1) % BROKERS
        fleet.processes.kill(f"broker-{killed}")
        fleet.repeat(other, f"pools drain deployments {name}", lambda name=name: fleet.shares()[name] == 0)
        fleet.start_broker(killed)
        fleet.repeat(other, f"pools undrain deployments {name}")
        fleet.repeat(other, "rebalance --no-wait")
        fleet.share_evenly(other)
        fleet.repeat(killed, "rebalance")
    # Ended first, so that the logs show one moment.
    for name in fleet.monitors:
        fleet.processes.kill(name)
    handovers = count_handovers(fleet.logs())
    for side in (0, 1):
        assert {pair[side] for pair in handovers} == set(fleet.monitors), handovers
    print(f"{handovers.total()} handovers between {len(handovers)} pairs of languages, and no overlap")


def main(binary):
    monitors = {
        "rust": [Path(binary).with_name("examples") / "monitors"],
        "python": [sys.executable, "-B", ROOT / "examples/monitors.py"],
        "java": [ROOT / "clients/java/run", "monitors"],
        "go": [ROOT / "clients/go/run", "monitors"],
    }
    for language in ("java", "go"):
        subprocess.run([monitors[language][0], "build"], check=True)
    with ExitStack() as cleanup:
        run(Fleet(binary, monitors, cleanup))


if __name__ == "__main__":
    main(sys.argv[1])
