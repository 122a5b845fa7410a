"""The run's own network: a namespace that has only loopback, its firewall, and links that limit or delay."""

import asyncio
import ctypes
import json
import os
import subprocess
import time
from contextlib import asynccontextmanager, closing, suppress

CLONE_NEWNET = 0x40000000
LINK_QUEUE_SECONDS = 0.1


def enter_namespace():
    """Call it before any thread starts, because those would stay outside."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET) != 0:
        raise SystemExit(f"cannot create a network namespace, which needs root: {os.strerror(ctypes.get_errno())}")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


async def set_firewall(*rules):
    """Replaces the rules for outgoing packets. On loopback, that is all of them."""
    chain = ["chain out {", "type filter hook output priority 0", *rules, "}"]
    script = ["table ip faults", "delete table ip faults", "table ip faults {", *chain, "}", ""]
    await _configure(["nft", "-f", "-"], script)


@asynccontextmanager
async def limited_link(address, bytes_per_second):
    """All connections to the address share that rate in each direction, and have the packets of Ethernet."""
    host, port = address.split(":")
    script = ["qdisc add dev lo root handle 1: htb"]
    for number, (end, side) in enumerate((("dst", "dport"), ("src", "sport")), start=1):
        packets = f"match ip {end} {host} match ip {side} {port} 0xffff"
        script += [
            f"class add dev lo parent 1: classid 1:{number} htb rate {bytes_per_second}bps quantum 1500",
            f"qdisc add dev lo parent 1:{number} bfifo limit {int(bytes_per_second * LINK_QUEUE_SECONDS)}",
            f"filter add dev lo parent 1: protocol ip u32 {packets} flowid 1:{number}",
        ]
    await _configure(["ip", "-batch", "-"], ["link set lo mtu 1500 gso_max_segs 1"])
    await _configure(["tc", "-batch", "-"], script)
    try:
        yield
    finally:
        await _configure(["tc", "-batch", "-"], ["qdisc del dev lo root"])
        await _configure(["ip", "-batch", "-"], ["link set lo mtu 65536 gso_max_segs 65535"])


async def bytes_uploaded():
    """How much the limited link has carried to its address."""
    show = ["tc", "-json", "-statistics", "qdisc", "show", "dev", "lo"]
    queues = json.loads(await asyncio.to_thread(subprocess.check_output, show))
    return sum(queue["bytes"] for queue in queues if queue.get("parent") == "1:1")


async def _configure(command, lines):
    await asyncio.to_thread(subprocess.run, command, input="\n".join(lines), text=True, check=True)


class Link:
    """Relays TCP connections between the clients and their addresses. Not every kernel has netem."""

    PORT = 26600
    CHUNKS_MAX = 256

    def __init__(self, cleanup):
        self.round_trip = 0
        self.stalled_chunks = 0
        self._stalled_until = 0
        self._cleanup = cleanup

    def stall(self, seconds):
        self._stalled_until = time.monotonic() + seconds

    async def lead_to(self, address):
        """Returns the address to use instead. It has the same host, for which the certificate is."""
        host, port = address.split(":")

        async def relay(near_reader, near_writer):
            # Connections that are open at the end of the run are cancelled.
            with closing(near_writer), suppress(OSError, asyncio.CancelledError):
                far_reader, far_writer = await asyncio.open_connection(host, port)
                with closing(far_writer):
                    await asyncio.gather(self._carry(near_reader, far_writer), self._carry(far_reader, near_writer))

        server = await asyncio.start_server(relay, host, self.PORT)
        self._cleanup.callback(server.close)
        return f"{host}:{self.PORT}"

    async def _carry(self, reader, writer):
        chunks = asyncio.Queue(self.CHUNKS_MAX)

        async def receive():
            with suppress(OSError):
                while chunk := await reader.read(1 << 16):
                    await chunks.put((time.monotonic() + self.round_trip / 2, chunk))
            await chunks.put(None)

        receiving = asyncio.create_task(receive())
        try:
            while item := await chunks.get():
                due, chunk = item
                self.stalled_chunks += due < self._stalled_until
                await asyncio.sleep(max(due, self._stalled_until) - time.monotonic())
                writer.write(chunk)
                await writer.drain()
        finally:
            receiving.cancel()
            writer.close()
