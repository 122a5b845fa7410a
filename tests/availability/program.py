"""The runner's side of the protocol of the load programs."""

import asyncio
import itertools
import re
from collections import Counter
from pathlib import Path

from processes import kill, require, start, tail

# The responses after which more follow.
PROGRESS = ("held", "open", "change")
EXITED = ("unknown", "the program has exited")


class Request:
    def __init__(self):
        self.progress = Counter()
        self.outcome = None
        self.message = ""
        self.responded = asyncio.Event()

    def respond(self, word, message):
        if word in PROGRESS:
            self.progress[word] += 1
        else:
            self.outcome = word
            self.message = message
        self.responded.set()


class Program:
    async def start(self, command, log, secrets, cleanup):
        variables = {"EVENKEEL_CA": secrets / "ca.crt", "EVENKEEL_TOKEN_FILE": secrets / "app.token"}
        variables["GORACE"] = "halt_on_error=1"
        pipe = asyncio.subprocess.PIPE
        self._process = await start(command, log, variables, stdin=pipe, stdout=pipe)
        self._log = log
        self._ids = itertools.count()
        self._requests = {}
        self._unsent = []
        self._reader = asyncio.create_task(self._read())
        cleanup.push_async_callback(self._close)

    def require_running(self):
        require(not self._reader.done(), f"{self._log.stem} to run:\n{tail(self._log)}")

    def peak_memory(self):
        """In bytes."""
        status = Path(f"/proc/{self._process.pid}/status").read_text()
        return int(re.search(r"VmHWM:\s+(\d+) kB", status)[1]) << 10

    def reset_peak_memory(self):
        """Returns the memory that it has now."""
        Path(f"/proc/{self._process.pid}/clear_refs").write_text("5")
        return self.peak_memory()

    async def ask(self, op, client, key, number=0, count=1):
        """Returns the request once it has had its first response."""
        request = self.send(op, client, key, number, count)
        await request.responded.wait()
        return request

    def send(self, op, client, key, number=0, count=1):
        request = Request()
        if self._reader.done():
            request.respond(*EXITED)
            return request
        id_ = str(next(self._ids))
        self._requests[id_] = request
        if not self._unsent:
            # A burst must reach the program in one piece, or its calls would not be in flight together.
            asyncio.get_running_loop().call_soon(self._flush)
        self._unsent.append(f"{id_} {op} {client} {key} {number} {count}\n")
        return request

    def _flush(self):
        self._process.stdin.write("".join(self._unsent).encode())
        self._unsent.clear()

    async def _read(self):
        try:
            async for line in self._process.stdout:
                id_, _, response = line.decode().strip().partition(" ")
                word, _, message = response.partition(" ")
                self._requests[id_].respond(word, message)
                if word not in PROGRESS:
                    del self._requests[id_]
        finally:
            for request in self._requests.values():
                request.respond(*EXITED)

    async def _close(self):
        await kill(self._process)
        await self._reader
