"""Starts and stops programs on loopback."""

import asyncio
import os
import socket
import time
from contextlib import suppress

WAIT_SECONDS = 60


def environment(**variables):
    """Ours, without what would redirect a client."""
    kept = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    return {name: value for name, value in kept.items() if not name.startswith("EVENKEEL_")} | variables


def reserve_port(cleanup):
    """A port that no other socket gets by chance, and on which a server can listen, stop and listen again."""
    holder = cleanup.enter_context(socket.socket())
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("127.0.0.1", 0))
    return holder.getsockname()[1]


async def start(command, log, cleanup):
    with log.open("ab") as file:
        process = await asyncio.create_subprocess_exec(
            *command, stdin=asyncio.subprocess.DEVNULL, stdout=file, stderr=file, env=environment()
        )
    cleanup.push_async_callback(stop, process)
    return process


async def stop(process):
    with suppress(ProcessLookupError):
        process.kill()
    await process.wait()


async def until(probe, holds=bool, seconds=WAIT_SECONDS):
    """Awaits `probe()` again and again, and returns its first result for which `holds` is true."""
    deadline = time.monotonic() + seconds
    while not holds(result := await probe()):
        assert time.monotonic() < deadline, f"still {result!r} after {seconds} s"
        await asyncio.sleep(0.2)
    return result
