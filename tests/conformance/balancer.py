"""One address for several gateways. Like a Kubernetes Service, it balances connections and not calls."""

import asyncio
import itertools
from contextlib import closing, suppress


async def balance(port, upstreams):
    """Returns the server."""
    turns = itertools.cycle(upstreams)

    async def serve(reader, writer):
        # Connections that are open at the end of the run are cancelled.
        with closing(writer), suppress(OSError, asyncio.CancelledError):
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", next(turns))
            await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))

    return await asyncio.start_server(serve, "127.0.0.1", port)


async def copy(reader, writer):
    with closing(writer), suppress(OSError):
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()
