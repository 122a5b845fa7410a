"""The availability matrix: under each fault, a busy client must do no worse than quiet ones. See README.md."""

import argparse
import asyncio
import os
import resource
import signal
import sys
import tempfile
import time
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path

import report
from builds import Checkout, Earlier
from cluster import Cluster
from judge import SHORT_DEADLINE, shortfalls, starvation
from network import enter_namespace
from processes import Broken
from proxies import PATHS
from report import BROKEN, FAILED, NOT_JUDGED, OK, WORSE, Finding
from rows import ROWS
from trial import CONTROL, DEADLINES, Swamped, Trial

TRIAL_SECONDS_MAX = 240
# Two cores cannot carry all clients of two releases at once, so each of these groups gets a run of its own.
COMPARED_TOGETHER = (("rust", "java", "threads"), ("go", "aio"))


def parse_arguments():
    parser = argparse.ArgumentParser(prog="tests/availability", description=__doc__)
    parser.add_argument("--binary", required=True, type=Path, help="the evenkeel that runs the cluster")
    parser.add_argument("--rust-load", type=Path, help="the example rust_load (default: in examples/ beside it)")
    parser.add_argument("--only", action="append", choices=ROWS, metavar="ROW", help=f"one of {', '.join(ROWS)}")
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
    rows = [name for name in ROWS if name in (arguments.only or ROWS)]
    arguments.rows_by_path = {path: [row for row in rows if path in ROWS[row].paths] for path in arguments.path or PATHS}
    if not any(arguments.rows_by_path.values()):
        parser.error("none of these rows runs on these paths")
    return arguments


class Matrix:
    def __init__(self, arguments, clients, tested, beside):
        self._arguments = arguments
        self._commands = {CONTROL: tested.commands["rust"]}
        # The column of the earlier release, for each that is tested.
        self._earlier = {}
        for client in clients:
            self._commands[client] = tested.commands[client]
            if beside:
                self._earlier[client] = f"{client}@{arguments.beside[:8]}"
                self._commands[self._earlier[client]] = beside.commands[client]
        self._columns = [column for column in self._commands if column != CONTROL]
        self.findings = []

    async def run(self):
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
        for path, rows in self._arguments.rows_by_path.items():
            waiting = list(rows)
            # A row that is cut short leaves its cluster in an unknown state, so the next one gets a new cluster.
            while waiting:
                async with self._new_cluster() as cluster:
                    while waiting and await self._run_row(waiting.pop(0), path, cluster):
                        pass

    @asynccontextmanager
    async def _new_cluster(self):
        with tempfile.TemporaryDirectory(prefix="evenkeel-availability-") as folder:
            cluster = Cluster(self._arguments.binary, Path(folder))
            try:
                await cluster.install()
                yield cluster
            finally:
                await cluster.close()

    async def _run_row(self, row, path, cluster):
        """Returns whether it has run to its end."""
        began = time.monotonic()
        has_ended = False
        try:
            async with asyncio.timeout(TRIAL_SECONDS_MAX):
                findings = await self._try(row, path, cluster)
            has_ended = True
        except* (Broken, TimeoutError, Swamped) as errors:
            error = errors.exceptions[0]
            verdict = NOT_JUDGED if isinstance(error, Swamped) else BROKEN
            findings = [Finding(row, path, column, verdict, str(error) or "timed out") for column in self._columns]
        self.findings += findings
        worst = max(findings, key=lambda finding: report.VERDICTS.index(finding.verdict))
        print(f"{row}, {path}: {worst.verdict} ({time.monotonic() - began:.0f} s)", flush=True)
        for reason in report.reasons(findings):
            print(f"  {reason}", flush=True)
        return has_ended

    async def _try(self, row, path, cluster):
        async with AsyncExitStack() as cleanup, asyncio.TaskGroup() as tasks:
            trial = Trial(row, cluster, path, self._commands, cleanup)
            watchdog = tasks.create_task(trial.raise_when_swamped())
            await ROWS[row].cause(trial)
            watchdog.cancel()
            terms, seen = await trial.end(ROWS[row].grace, ROWS[row].outage)
        if self._arguments.figures:
            for (column, deadline), observation in seen.items():
                print(report.figures(column, deadline, observation, terms))
        lateness = max(service.lateness for service in trial.services.values())
        return self._judge(row, path, terms, seen, lateness)

    def _judge(self, row, path, terms, seen, lateness):
        starved = starvation(seen[CONTROL, SHORT_DEADLINE], terms, lateness)
        findings = []
        for column in self._columns:
            verdicts = [(NOT_JUDGED, starved) if starved else (OK, "")]
            for deadline in DEADLINES:
                busy = seen[column, deadline]
                control = seen[CONTROL, deadline]
                found = [(FAILED, violation) for violation in busy.violations]
                found += [(FAILED, f"in the control, {violation}") for violation in control.violations]
                if not starved:
                    found += [(FAILED, reason) for reason in shortfalls(busy, control, terms, deadline)]
                if not starved and column in self._earlier:
                    earlier = seen[self._earlier[column], deadline]
                    found += [(WORSE, reason) for reason in shortfalls(busy, earlier, terms, deadline)]
                verdicts += [(verdict, f"deadline {deadline} s: {reason}") for verdict, reason in found]
            findings += [Finding(row, path, column, verdict, reason) for verdict, reason in verdicts]
        return findings


def main(arguments):
    tested = Earlier(arguments.instead) if arguments.instead else Checkout(arguments.rust_load)
    beside = Earlier(arguments.beside) if arguments.beside else None
    if not arguments.no_build:
        tested.build()
        if beside:
            beside.build()
    if arguments.build_only:
        return 0
    if not arguments.instead and not arguments.rust_load.exists():
        sys.exit(f"{arguments.rust_load} is missing: run `cargo build --example rust_load`")
    # nginx needs a connection for each watch.
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(files_max, 20_000), files_max))
    # Other work on the machine would be a fault that no row has asked for. A container may forbid this.
    with suppress(PermissionError):
        os.nice(-10)
    enter_namespace()
    findings = []
    for clients in COMPARED_TOGETHER if beside else (tested.commands,):
        matrix = Matrix(arguments, clients, tested, beside)
        try:
            asyncio.run(matrix.run())
        except asyncio.CancelledError:
            sys.exit("terminated")
        findings += matrix.findings
    findings.sort(key=lambda finding: list(ROWS).index(finding.row))
    summary, has_passed = report.summary(findings, deciding_columns=tested.commands)
    print("", report.table(findings), "", *report.reasons(findings), summary, sep="\n")
    return int(not has_passed)


if __name__ == "__main__":
    sys.exit(main(parse_arguments()))
