"""Registers this process as `services/NAME` for as long as it lives, and prints who else does: `registry.py NAME`."""

import asyncio
import socket
import sys

from evenkeel import OutcomeUnknown, Overloaded, Unavailable, aio


async def show(services: aio.Mirror) -> None:
    shown: list[bytes] = []

    def has_changed(services: aio.Mirror) -> bool:
        return sorted(services.snapshot()) != shown

    while await services.wait_for(has_changed):
        shown = sorted(services.snapshot())
        print([key.decode().removeprefix("services/") for key in shown], flush=True)


async def register(client: aio.Client, name: str) -> None:
    while True:
        async with client.session(ttl=5) as session:
            try:
                await session.put(f"services/{name}", socket.gethostname())
                await session.lost.wait()
            except (Unavailable, OutcomeUnknown, Overloaded) as error:
                print(f"not registered yet: {error}", file=sys.stderr)


async def main() -> None:
    async with aio.Client() as client, client.mirror("services/") as services:
        await asyncio.gather(register(client, sys.argv[1]), show(services))


if __name__ == "__main__":
    asyncio.run(main())
