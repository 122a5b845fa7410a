"""Servers that pass on whole connections, without reading the calls on them."""

import asyncio
import itertools
from contextlib import closing, suppress


async def balance(port, upstreams):
    """Returns a server that takes the gateways in turn. Like a Kubernetes Service, it balances connections."""
    turns = itertools.cycle(upstreams)
    return await asyncio.start_server(lambda *client: forward(*client, next(turns)), "127.0.0.1", port)


async def tunnel(port, upstream, asked):
    """Returns an HTTP proxy that leads every CONNECT to one gateway, and appends it to `asked`."""

    async def serve(reader, writer):
        with closing(writer), suppress(OSError, asyncio.IncompleteReadError):
            asked.append(await reader.readuntil(b"\r\n\r\n"))
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
            await forward(reader, writer, upstream)

    return await asyncio.start_server(serve, "127.0.0.1", port)


async def forward(reader, writer, upstream):
    # Connections that are open at the end of the run are cancelled.
    with closing(writer), suppress(OSError, asyncio.CancelledError):
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", upstream)
        await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))


async def copy(reader, writer):
    with closing(writer), suppress(OSError):
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()
