"""Tests a client against docs/reference/client-contract.md, through its adapter. See README.md."""

import argparse
import asyncio
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack

import scenarios  # noqa: F401  # registers them
from adapter import Adapter, Unsupported
from cluster import Cluster
from stage import HEAVY, SCENARIOS, Stage

SCENARIO_SECONDS_MAX = 180
# Scenarios work as they start, and mostly wait afterwards.
START_INTERVAL_SECONDS = 0.2


def parse_arguments():
    parser = argparse.ArgumentParser(prog="tests/conformance", description=__doc__)
    parser.add_argument("--binary", required=True, help="the evenkeel that runs the cluster")
    parser.add_argument("--only", action="append", default=[], help="run the scenarios whose names contain this")
    parser.add_argument("--without", action="append", default=[], help="leave out those whose names contain this")
    parser.add_argument("--may-skip", type=int, default=0, help="how many scenarios the adapter may not support")
    parser.add_argument("--jobs", type=int, default=len(SCENARIOS), help="run fewer at once, on a busy machine")
    parser.add_argument("--balanced", action="store_true", help="put two gateways behind one address")
    parser.add_argument("adapter", nargs="+", help="the command that starts the adapter")
    arguments = parser.parse_args()
    if arguments.jobs < 1:
        parser.error("--jobs must be at least 1")
    if unknown := [part for part in arguments.only + arguments.without if not any(part in name for name in SCENARIOS)]:
        parser.error(f"no scenario's name contains {unknown[0]!r}; they are: {', '.join(SCENARIOS)}")
    return arguments


async def run_scenario(name, cluster, adapter):
    began, outcome, detail = time.monotonic(), "ok", ""

    async def run():
        async with AsyncExitStack() as cleanup:
            await SCENARIOS[name](Stage(name, cluster, adapter, cleanup))

    try:
        await asyncio.wait_for(run(), SCENARIO_SECONDS_MAX)
    except Unsupported as error:
        outcome, detail = "skipped", f": {error}"
    except Exception as error:  # noqa: BLE001  # reported
        cause = error.__context__ if isinstance(error, TimeoutError) and error.__context__ else error
        frames = [frame for frame in traceback.extract_tb(cause.__traceback__) if "/scenarios/" in frame.filename]
        outcome, detail = "FAILED", f": {error!r}\n{''.join(traceback.format_list(frames)).rstrip()}"
    print(f"{outcome:7} {name} ({time.monotonic() - began:.0f} s){detail}", flush=True)
    return outcome


async def main(arguments):
    # For the requests to the HTTP API.
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(100))
    names = [name for name in SCENARIOS if any(part in name for part in arguments.only or [""])]
    names = [name for name in names if not any(part in name for part in arguments.without)]
    async with (
        Cluster(arguments.binary, partitions=12) as cluster,
        Adapter(arguments.adapter, cluster.binary) as adapter,
    ):
        if arguments.balanced:
            await cluster.balance()
        jobs = asyncio.Semaphore(arguments.jobs)

        async def run_in_turn(place, name):
            await asyncio.sleep(place * START_INTERVAL_SECONDS)
            async with jobs:
                return await run_scenario(name, cluster, adapter)

        # The last modules have the longest scenarios.
        light = [name for name in reversed(names) if name not in HEAVY]
        outcomes = [*await asyncio.gather(*(run_in_turn(*one) for one in enumerate(light)))]
        outcomes += [await run_scenario(name, cluster, adapter) for name in names if name in HEAVY]
    passed, failed, skipped = map(outcomes.count, ("ok", "FAILED", "skipped"))
    print(f"{passed} passed, {failed} failed, {skipped} skipped of at most {arguments.may_skip}")
    return int(passed == 0 or failed > 0 or skipped > arguments.may_skip)


if __name__ == "__main__":
    sys.exit(asyncio.run(main(parse_arguments())))
