"""Starts and stops programs, and waits for conditions."""

import asyncio
import os
import time
from contextlib import suppress

WAIT_SECONDS = 60


class Broken(Exception):
    """A row could not be set up, or its fault did not happen."""


def require(holds, what):
    if not holds:
        raise Broken(f"expected {what}")


async def until(what, probe, seconds=WAIT_SECONDS):
    """Awaits `probe()` again and again, and returns its first true result."""
    deadline = time.monotonic() + seconds
    while not (result := await probe()):
        require(time.monotonic() < deadline, f"{what} within {seconds} s")
        await asyncio.sleep(0.2)
    return result


async def start(command, log, variables=(), group=0, **pipes):
    """The process ends with ours, also if that is killed."""
    environment = {name: value for name, value in os.environ.items() if not _redirects_a_client(name)}
    guarded = ["setpriv", "--pdeathsig=KILL", f"--regid={group}", "--clear-groups", *map(str, command)]
    with log.open("ab") as file:
        streams = {"stdin": asyncio.subprocess.DEVNULL, "stdout": file, "stderr": file} | pipes
        return await asyncio.create_subprocess_exec(*guarded, env=environment | dict(variables), **streams)


async def kill(process):
    with suppress(ProcessLookupError):
        process.kill()
    await process.wait()


async def run(command, log, variables=()):
    """Returns whether it has succeeded."""
    process = await start(command, log, variables)
    try:
        return await asyncio.wait_for(process.wait(), WAIT_SECONDS) == 0
    finally:
        await kill(process)


def tail(log):
    return "\n".join(log.read_text(errors="replace").splitlines()[-15:])


def _redirects_a_client(variable):
    return variable.startswith("EVENKEEL_") or variable.lower().endswith("_proxy")
