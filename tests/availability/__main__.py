"""The availability matrix: clients must do no worse than single calls under a fault, and recover from it. See README.md."""

import argparse
import asyncio
import itertools
import os
import resource
import signal
import sys
import tempfile
import time
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path

import report
from builds import CLIENTS, Checkout, Earlier, build_lock
from cluster import Cluster
from judge import control_failures, own_failures, shortfalls, starvation
from machine import Machine
from network import enter_namespace
from processes import Broken
from program import Program
from proxies import PATHS
from recovery import RECOVERY_ROWS, Writer
from report import BROKEN, Finding
from rows import ROWS
from single_gateway import SingleGateway
from trial import CONTROL, DEADLINES, Trial

TRIAL_SECONDS_MAX = 240
ALL_ROWS = (*ROWS, *RECOVERY_ROWS)
RECOVERY_PATH = "direct"
# Two cores cannot carry all clients of two releases at once, so each of these groups gets a run of its own.
COMPARED_TOGETHER = (("rust", "java", "threads"), ("go", "aio"))


def parse_arguments():
    parser = argparse.ArgumentParser(prog="tests/availability", description=__doc__)
    parser.add_argument("--binary", required=True, type=Path, help="the evenkeel that runs the cluster")
    parser.add_argument("--rust-load", type=Path, help="the example rust_load (default: in examples/ beside it)")
    rows = f"one of {', '.join(ALL_ROWS)}; or recovery, for the last {len(RECOVERY_ROWS)}"
    parser.add_argument("--only", action="append", choices=(*ALL_ROWS, "recovery"), metavar="ROW", help=rows)
    parser.add_argument("--client", action="append", choices=CLIENTS, help="build and run only this client")
    parser.add_argument("--path", action="append", choices=PATHS, help="run only on this path")
    earlier = parser.add_mutually_exclusive_group()
    earlier.add_argument("--beside", metavar="COMMIT", help="also run that commit's clients, and compare")
    earlier.add_argument("--instead", metavar="COMMIT", help="run only that commit's clients")
    building = parser.add_mutually_exclusive_group()
    building.add_argument("--build-only", action="store_true", help="build the load programs, and stop")
    building.add_argument("--no-build", action="store_true", help="use the load programs of the last build")
    parser.add_argument("--figures", action="store_true", help="print each client's latencies and failures")
    arguments = parser.parse_args()
    arguments.binary = arguments.binary.resolve()
    arguments.rust_load = (arguments.rust_load or arguments.binary.parent / "examples/rust_load").resolve()
    arguments.clients = [client for client in CLIENTS if client in (arguments.client or CLIENTS)]
    only, paths = arguments.only or ALL_ROWS, arguments.path or PATHS
    arguments.rows_by_path = {path: [row for row in ROWS if row in only and path in ROWS[row].paths] for path in paths}
    recovery_rows = [row for row in RECOVERY_ROWS if row in only or "recovery" in only]
    arguments.recovery_rows = recovery_rows if RECOVERY_PATH in paths else []
    if not any(arguments.rows_by_path.values()) and not arguments.recovery_rows:
        parser.error("none of these rows runs on these paths")
    return arguments


class Matrix:
    def __init__(self, arguments, checkout, tested, beside):
        self._arguments = arguments
        self._control = checkout.control
        self._tested = tested
        self._beside = beside
        self._machine = Machine()
        self.findings = []

    def _columns(self, clients):
        """The (release, client) of each column."""
        columns = {}
        for client in clients:
            columns[client] = (self._tested, client)
            if self._beside:
                columns[self._earlier(client)] = (self._beside, client)
        return columns

    def _earlier(self, column):
        """The name of the earlier release's column."""
        return f"{column}@{self._arguments.beside[:8]}" if self._beside else None

    async def run(self):
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
        for group in COMPARED_TOGETHER if self._beside else (CLIENTS,):
            if columns := self._columns(client for client in self._arguments.clients if client in group):
                await self._run_faults(columns)
        for row in self._arguments.recovery_rows:
            for client in self._arguments.clients:
                columns = self._columns([client])
                await self._run_row(row, RECOVERY_PATH, columns, self._try_recovery(row, columns))

    async def _run_faults(self, columns):
        for path, rows in self._arguments.rows_by_path.items():
            waiting = list(rows)
            # A row that is cut short leaves its cluster in an unknown state, so the next one gets a new cluster.
            while waiting:
                async with self._installed(Cluster) as cluster:
                    while waiting:
                        row = waiting.pop(0)
                        if not await self._run_row(row, path, columns, self._try_fault(row, path, columns, cluster)):
                            break

    @asynccontextmanager
    async def _installed(self, kind):
        with tempfile.TemporaryDirectory(prefix="evenkeel-availability-") as folder:
            cluster = kind(self._arguments.binary, Path(folder))
            try:
                await cluster.install()
                yield cluster
            finally:
                await cluster.close()

    async def _run_row(self, row, path, columns, attempt):
        """`attempt` gives each column's verdicts. Returns whether it has run to its end."""
        began = time.monotonic()
        has_ended = False
        try:
            async with asyncio.timeout(TRIAL_SECONDS_MAX):
                verdicts = await attempt
            has_ended = True
        except (Broken, TimeoutError) as error:
            causes = "; ".join(filter(None, (str(error) or "timed out", starvation(self._machine.since(began)))))
            verdicts = {column: [(BROKEN, causes)] for column in columns}
        findings = [Finding(row, path, column, *verdict) for column in columns for verdict in verdicts[column]]
        self.findings += findings
        worst = max(findings, key=lambda finding: report.VERDICTS.index(finding.verdict))
        print(f"{row}, {path}: {worst.verdict} ({time.monotonic() - began:.0f} s)", flush=True)
        for reason in report.reasons(findings):
            print(f"  {reason}", flush=True)
        return has_ended

    async def _try_fault(self, row, path, columns, cluster):
        commands = {column: release.commands[client] for column, (release, client) in columns.items()}
        async with AsyncExitStack() as cleanup:
            trial = Trial(row, cluster, path, {CONTROL: self._control} | commands, cleanup)
            await ROWS[row].cause(trial)
            starved = starvation(self._machine.since(trial.began))
            terms, seen = await trial.end(ROWS[row].grace, ROWS[row].outage)
        if self._arguments.figures:
            for (column, deadline), observation in seen.items():
                print(report.figures(column, deadline, observation, terms))
        verdicts = {column: [] for column in columns}
        for column, deadline in itertools.product(columns, DEADLINES):
            busy, control = seen[column, deadline], seen[CONTROL, deadline]
            earlier = seen.get((self._earlier(column), deadline))
            violations = busy.violations + [f"in the control, {violation}" for violation in control.violations]
            failures = control_failures(control, terms, deadline) + own_failures(busy, terms, deadline)
            failures += shortfalls(busy, control, terms, deadline)
            regressions = shortfalls(busy, earlier, terms, deadline) if earlier else []
            found = report.verdicts(violations, failures, regressions, starved)
            verdicts[column] += [(verdict, f"deadline {deadline} s: {reason}") for verdict, reason in found]
        return verdicts

    async def _try_recovery(self, row, columns):
        """Each column has the machine and a new cluster for itself."""
        results, starved = {}, {}
        for column, (release, client) in columns.items():
            async with self._installed(SingleGateway) as cluster, AsyncExitStack() as cleanup:
                began = time.monotonic()
                program = Program()
                await program.start(release.measured[client], cluster.folder / f"{column}.log", cluster.secrets, cleanup)
                results[column] = await RECOVERY_ROWS[row](Writer(program, cluster, compared=results.get(client)))
                starved[column] = starvation(self._machine.since(began))
            print(f"  {column:16} {results[column]}", flush=True)
        verdicts = {}
        for column, result in results.items():
            earlier = results.get(self._earlier(column))
            regressions = result.regressions(earlier) if earlier else []
            verdicts[column] = report.verdicts(result.outcome.violations(), result.shortfalls(), regressions, starved[column])
        return verdicts


def main(arguments):
    checkout = Checkout(arguments.rust_load)
    tested = Earlier(arguments.instead) if arguments.instead else checkout
    beside = Earlier(arguments.beside) if arguments.beside else None
    if not arguments.no_build:
        with build_lock():
            checkout.build_control()
            for release in filter(None, (tested, beside)):
                release.build(arguments.clients, is_measured=bool(arguments.recovery_rows))
    if arguments.build_only:
        return 0
    if tested is checkout and "rust" in arguments.clients and not arguments.rust_load.exists():
        sys.exit(f"{arguments.rust_load} is missing: run `cargo build --example rust_load`")
    # nginx needs a connection for each watch.
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(files_max, 20_000), files_max))
    # Other work on the machine would be a fault that no row has asked for. A container may forbid this.
    with suppress(PermissionError):
        os.nice(-10)
    enter_namespace()
    matrix = Matrix(arguments, checkout, tested, beside)
    try:
        asyncio.run(matrix.run())
    except asyncio.CancelledError:
        sys.exit("terminated")
    findings = sorted(matrix.findings, key=lambda finding: ALL_ROWS.index(finding.row))
    summary, has_passed = report.summary(findings, deciding_columns=CLIENTS)
    print("", report.table(findings), "", *report.reasons(findings), summary, sep="\n")
    return int(not has_passed)


if __name__ == "__main__":
    sys.exit(main(parse_arguments()))
