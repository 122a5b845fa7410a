#!/usr/bin/env python3
"""Times each kind of call through each interface, beside etcd's own, and prints one table. README.md has the method."""

import argparse
import os
import statistics
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

sys.dont_write_bytecode = True

from clusters import ENVIRONMENT, cluster

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()
INTERFACES = {"rust": "Rust", "go": "Go", "java": "Java", "python": "Python", "aio": "`asyncio`", "http": "HTTP"}
# Those that read come first. Then the others cannot leave compactions for them.
WORKLOADS = {
    "get": "Get",
    "list": "List of 10",
    "put": "Put",
    "swap": "Get and conditional put",
    "batch": "Batch of 4 puts",
    "lock": "Lock and release",
    "session": "Session with one record",
}
SIZES = {16: "16 B", 4 << 10: "4 KiB", 256 << 10: "256 KiB"}
# These are measured with the smallest value only.
LEASES = ("lock", "session")
CALLERS = (1, 32)
OWN_KEYS = 10
JVM_WARM_UP_MILLIS = 3000


@dataclass(frozen=True)
class Cell:
    interface: str
    workload: str
    value_bytes: int
    callers: int


class Driver:
    """A program with one client. It reads a line for each measurement, and prints the calls a second."""

    def __init__(self, program: subprocess.Popen[str]) -> None:
        self._program = program

    def rate(self, workload: str, callers: int, value_bytes: int, millis: int, calls_min: int = 1) -> float:
        assert self._program.stdin and self._program.stdout
        print(workload, callers, value_bytes, millis, calls_min, file=self._program.stdin, flush=True)
        if not (rate := self._program.stdout.readline()):
            sys.exit(f"{self._program.args!r} has failed at {workload}, with {callers} callers and {value_bytes} bytes")
        return float(rate)

    def fill(self, value_bytes: int) -> None:
        self.rate("put", max(CALLERS), value_bytes, millis=0, calls_min=OWN_KEYS)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="benches/clients/run.py", description=__doc__)
    parser.add_argument("--evenkeel", required=True, type=Path, help="a release build of evenkeel")
    parser.add_argument("--etcd", type=Path, help="an etcd with etcdctl beside it (default: that of Debian 13)")
    parser.add_argument("--millis", type=int, default=500, help="of each measurement (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=3, help="the table has their medians (default: %(default)s)")
    parser.add_argument("--interface", action="append", choices=INTERFACES, help="default: all")
    parser.add_argument("--workload", action="append", choices=WORKLOADS, help="default: all")
    parser.add_argument("--dir", help="where the servers keep their data; not a memory file system")
    arguments = parser.parse_args()
    if min(arguments.millis, arguments.rounds) < 1:
        parser.error("--millis and --rounds must be at least 1")
    return arguments


def execute(*command: str | Path, cwd: Path = ROOT) -> None:
    subprocess.run(command, cwd=cwd, check=True, stdout=sys.stderr)


def install_etcd() -> Path:
    execute(ROOT / "benches/peers/unpack-debian", TARGET / "peers-bin", "etcd-server", "etcd-client")
    return TARGET / "peers-bin/usr/bin/etcd"


def build(interface: str) -> list[str | Path]:
    """Returns the command of its driver."""
    if interface == "rust":
        # With both packages, it shares its dependencies with a release build of evenkeel.
        packages = ("--package", "evenkeel-cli", "--package", "evenkeel-peers", "--features", "evenkeel-peers/full")
        execute("cargo", "build", "--release", "--quiet", *packages, "--bin", "peers-load")
        return [TARGET / "release/peers-load", "driver"]
    if interface == "java":
        execute(ROOT / "clients/java/run", "build")
        return [ROOT / "clients/java/run", "benchmark"]
    if interface in ("go", "http"):
        execute("go", "build", "-buildvcs=false", "-o", TARGET / "go/driver", ".", cwd=HERE / "go")
        return [TARGET / "go/driver", interface]
    venv = TARGET / "tools/python-drivers"
    execute(sys.executable, "-m", "venv", venv)
    install = ("install", "--quiet", "--disable-pip-version-check", "aetcd", "etcd-sdk-python", ROOT / "clients/python")
    execute(venv / "bin/pip", *install)
    return [venv / "bin/python", "-B", HERE / "driver.py", interface]


@contextmanager
def driver(interface: str, command: list[str | Path], system: str, binary: Path, where: str | None) -> Iterator[Driver]:
    """One that has a new cluster for itself."""
    with cluster(system, binary, where) as addresses:
        command = [*command, system, addresses.http if interface == "http" else ",".join(addresses.grpc)]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=ENVIRONMENT) as program:
            try:
                yield Driver(program)
            finally:
                program.kill()


def rows(workloads: list[str]) -> list[tuple[str, int]]:
    return [(name, size) for name in workloads for size in SIZES if name not in LEASES or size == min(SIZES)]


def measure(interface: str, ours: Driver, theirs: Driver, arguments: argparse.Namespace) -> Iterator[tuple[Cell, float]]:
    """The systems take turns, so that both meet the same state of the machine."""
    for value_bytes in SIZES:
        workloads = [name for name, size in rows(arguments.workload) if size == value_bytes]
        for one in (ours, theirs) if workloads else ():
            one.fill(value_bytes)
            for workload in workloads if interface == "java" and value_bytes == min(SIZES) else ():
                one.rate(workload, max(CALLERS), value_bytes, JVM_WARM_UP_MILLIS)
        for cell in (Cell(interface, workload, value_bytes, callers) for workload in workloads for callers in CALLERS):
            for _ in range(arguments.rounds):
                rate, of_etcd = (one.rate(cell.workload, cell.callers, value_bytes, arguments.millis) for one in (ours, theirs))
                print(f"{cell}: {rate:.0f}/s, etcd {of_etcd:.0f}/s", file=sys.stderr)
                yield cell, rate / of_etcd


def print_table(ratios: dict[Cell, list[float]], interfaces: list[str], workloads: list[str]) -> None:
    def entry(interface: str, workload: str, value_bytes: int) -> str:
        cells = (Cell(interface, workload, value_bytes, callers) for callers in CALLERS)
        return "; ".join(f"{statistics.median(ratios[cell]):.1f}" for cell in cells)

    print(f"Times as fast as etcd, with {' and with '.join(map(str, CALLERS))} callers:\n")
    print("| Workload | Value |", " | ".join(INTERFACES[interface] for interface in interfaces), "|")
    print("| --- " * (len(interfaces) + 2) + "|")
    for workload, value_bytes in rows(workloads):
        entries = (entry(interface, workload, value_bytes) for interface in interfaces)
        print(f"| {WORKLOADS[workload]} | {'' if workload == 'lock' else SIZES[value_bytes]} |", " | ".join(entries), "|")


def cpu_times() -> tuple[int, int]:
    """The machine's steal and its whole CPU time so far, in ticks."""
    ticks = [int(field) for field in Path("/proc/stat").read_text().split()[1:9]]
    return ticks[-1], sum(ticks)


def main(arguments: argparse.Namespace) -> None:
    arguments.workload = [name for name in WORKLOADS if name in (arguments.workload or WORKLOADS)]
    binaries = {"evenkeel": arguments.evenkeel.resolve(), "etcd": (arguments.etcd or install_etcd()).resolve()}
    for binary in binaries.values():
        print(subprocess.check_output([binary, "--version"], text=True).splitlines()[0])
    commands = {interface: build(interface) for interface in arguments.interface or INTERFACES}
    ratios: dict[Cell, list[float]] = defaultdict(list)
    before = cpu_times()
    for interface, command in commands.items():
        with ExitStack() as cleanup:
            ours, theirs = (
                cleanup.enter_context(driver(interface, command, system, binary, arguments.dir))
                for system, binary in binaries.items()
            )
            for cell, ratio in measure(interface, ours, theirs, arguments):
                ratios[cell].append(ratio)
    print_table(ratios, list(commands), arguments.workload)
    stolen, whole = (now - then for now, then in zip(cpu_times(), before, strict=True))
    print(f"\nThe hypervisor took {stolen / whole:.0%} of the CPU time (steal).")


if __name__ == "__main__":
    main(parse_arguments())
