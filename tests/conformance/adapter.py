"""The suite's side of the adapter protocol."""

import asyncio
import itertools
import json
from contextlib import suppress

from processes import environment, stop

# These operations create a handle.
OPENING = {"connect", "watch", "mirror", "session", "lock_key", "lock", "join", "campaign", "observe", "watch_pool"}


class Failure(Exception):
    """An error that the client has reported."""

    def __init__(self, op, kind, reason="", message=""):
        super().__init__(f"{op}: {kind} {reason or ''}: {message}")
        self.kind, self.reason, self.message = kind, reason, message


class Unsupported(Exception):
    """The client has no such call."""


class Adapter:
    def __init__(self, command, binary, **variables):
        self.command, self._environment = command, environment(EVENKEEL_BINARY=binary, **variables)
        self._ids, self._pending = itertools.count(1), {}

    async def __aenter__(self):
        pipe = asyncio.subprocess.PIPE
        self._process = await asyncio.create_subprocess_exec(
            *self.command, stdin=pipe, stdout=pipe, env=self._environment, limit=64 << 20
        )
        self._reader = asyncio.create_task(self._read())
        return self

    async def __aexit__(self, *_):
        self._process.stdin.close()
        with suppress(TimeoutError):
            await asyncio.wait_for(self._process.wait(), 10)
        await stop(self._process)
        await self._reader

    def send(self, op, on, fields):
        """Returns the request's id, and a future for its response."""
        assert not self._reader.done(), "the adapter has exited"
        number = next(self._ids)
        request = {"id": number, "op": op, "on": on, "as": f"h{number}" if op in OPENING else None, **fields}
        line = json.dumps({name: value for name, value in request.items() if value is not None})
        self._process.stdin.write(line.encode() + b"\n")
        self._pending[number] = asyncio.get_running_loop().create_future()
        return number, self._pending[number]

    async def _read(self):
        try:
            while line := await self._process.stdout.readline():
                response = json.loads(line)
                self._pending.pop(response["id"]).set_result(response)
        finally:
            for future in self._pending.values():
                future.set_result({"error": {"kind": "other", "message": "the adapter has exited"}})


class Call:
    """A request that has been sent. Await it for its result."""

    def __init__(self, handle, op, fields):
        self._handle, self._op = handle, op
        self._id, self._response = handle.adapter.send(op, handle.name, fields)
        self._response.add_done_callback(self._note_handle)

    def __await__(self):
        return self._result().__await__()

    async def is_pending_after(self, seconds):
        """Raises if the call has failed."""
        await asyncio.wait([self._response], timeout=seconds)
        if self._response.done():
            await self
        return not self._response.done()

    async def cancel(self):
        await Call(self._handle.root, "cancel", {"call": self._id})
        await self.fails("cancelled")

    async def fails(self, *kinds, reason=None):
        try:
            result = await self
        except Failure as failure:
            assert failure.kind in kinds and reason in (None, failure.reason), f"expected {kinds}, but {failure}"
            return failure
        raise AssertionError(f"{self._op}: expected {kinds}, but it returned {result!r}")

    def _note_handle(self, response):
        if self._op in OPENING and "error" not in response.result():
            self._opened = Handle(self._handle.adapter, f"h{self._id}", self._handle.root, response.result().get("ok"))

    async def _result(self):
        response = await asyncio.shield(self._response)
        if error := response.get("error"):
            if error["kind"] == "unsupported":
                raise Unsupported(f"{self._op}: {error.get('message', '')}")
            raise Failure(self._op, **error)
        if self._op in OPENING:
            # Lets `_note_handle` run.
            await asyncio.sleep(0)
            return self._opened
        return response.get("ok")


class Handle:
    """Something in the adapter, such as a client or a lock. Each method sends the operation of its name."""

    def __init__(self, adapter, name=None, root=None, token=None):
        self.adapter, self.name, self.root, self.token = adapter, name, root or self, token
        self.opened = []
        if root:
            root.opened.append(self)

    def __getattr__(self, op):
        return lambda **fields: Call(self, op, fields)
