"""Lets the conformance suite drive the `evenkeel` command: a process for each call and each handle.

The CLI has no mirrors, and its sessions have one record. Its calls always take 15 s to time out.
"""

import asyncio
import json
import os
import re
import sys
from contextlib import suppress
from pathlib import Path

# The CLI words refusals for people.
REASONS = {
    "FENCED": r"passed on|passed to another owner",
    "PRECONDITION_FAILED": r"the record exists|no such record",
    "NOT_A_NUMBER": r"not a .*number|not an? .*integer",
    "CLUSTER_VERSION_TOO_LOW": r"older than this client",
    "POSITION_NOT_AVAILABLE": r"are from cluster",
    "UNKNOWN_TOKEN": r"token",
    "SHARDS_DIFFER": r"shards",
}
HOLDER = ["sh", "-c", 'echo "$$ $EVENKEEL_FENCE_TOKEN $EVENKEEL_FENCE $EVENKEEL_LOCK"; exec sleep 3600']
IN_DOUBT = "the outcome is unknown"


class Failure(Exception):
    def __init__(self, kind, message="", reason=None):
        super().__init__(message)
        self.error = {"kind": kind, "reason": reason, "message": message}


def failure(code, said):
    said = said[said.rfind("error: ") :] if "error: " in said else said
    if code == 5 and re.search(r"is held|not acquired in time|another leader", said):
        return Failure("timeout", said)
    if code in (3, 5):
        return Failure("unknown" if "may have been applied" in said else "unavailable", said)
    reason = next((reason for reason, words in REASONS.items() if re.search(words, said)), None)
    return Failure("refused" if code in (1, 4) else "other", said, reason)


class Command:
    """A running `evenkeel`."""

    @classmethod
    async def start(cls, *words, given=b""):
        self, pipe = cls(), asyncio.subprocess.PIPE
        self.process = await asyncio.create_subprocess_exec(
            os.environ["EVENKEEL_BINARY"], *map(str, words), stdin=pipe, stdout=pipe, stderr=pipe, limit=64 << 20
        )
        self.process.stdin.write(given)
        self.process.stdin.close()
        self.said, self._spoke = "", asyncio.Event()
        self._listener = asyncio.create_task(self._listen())
        return self

    async def _listen(self):
        async for line in self.process.stderr:
            self.said += line.decode()
            self._spoke.set()
        await self.process.wait()
        self._spoke.set()

    async def ended(self):
        await asyncio.shield(self._listener)
        if self.process.returncode:
            raise failure(self.process.returncode, self.said)

    async def says(self, words):
        while words not in self.said:
            if self._listener.done():
                await self.ended()
                raise Failure("closed")
            self._spoke.clear()
            await self._spoke.wait()

    async def line(self):
        if line := await self.process.stdout.readline():
            return line.decode()
        await self.ended()
        raise Failure("closed")

    async def first_line(self):
        """A command that gives up in doubt goes on to take its attempt back."""
        line, doubt = asyncio.create_task(self.line()), asyncio.create_task(self.says(IN_DOUBT))
        try:
            await asyncio.wait([line, doubt], return_when=asyncio.FIRST_COMPLETED)
            if IN_DOUBT in self.said:
                raise Failure("unknown", self.said)
            return await line
        except asyncio.CancelledError:
            self.stop()
            raise
        finally:
            for task in (line, doubt):
                task.cancel()
                task.add_done_callback(lambda task: task.cancelled() or task.exception())

    def stop(self):
        with suppress(ProcessLookupError):
            self.process.terminate()


def flags(request, **names):
    """Turns fields into flags."""
    words = []
    for field, flag in names.items():
        if request.get(field) is True:
            words.append(flag)
        elif field in request and request[field] is not False:
            words.append(f"{flag}={request[field]}{'ms' if field.endswith('_ms') else ''}")
    return words


def record(found):
    return found and {"key": found["key"], "value": found.get("value", ""), "ttl_ms": found.get("ttlMs")}


class Handle:
    """Each method without an underscore is the operation of its name."""

    def __init__(self, root, connection, guards):
        self.root, self._connection, self._guards = root or self, connection, guards
        self.command, self.opened, self.pending = None, [], 0
        self._job = self._key = self._lock = self._ttl = None

    def derive(self):
        self.root.opened.append(Handle(self.root, self._connection, self._guards))
        return self.root.opened[-1]

    async def _start(self, *words, given=b""):
        return await Command.start(*self._connection, *words, given=given)

    async def _run(self, *words, given=b""):
        command = await self._start(*words, "--output=ndjson", given=given)
        try:
            output = await command.process.stdout.read()
            await command.ended()
        finally:
            command.stop()
        return [json.loads(line) for line in output.splitlines()]

    async def put(self, request):
        if self._ttl:
            return await self._put_ephemeral(request)
        options = flags(request, ttl_ms="--ttl", keep_ttl="--keep-ttl", if_absent="--if-absent")
        await self._run("put", request["key"], request["value"], *options, *self._guards)
        return None

    async def get(self, request):
        try:
            return record((await self._run("get", request["key"]))[0])
        except Failure as error:
            if "there is no record" not in str(error):
                raise
            return None

    async def delete(self, request):
        await self._run("delete", request["key"], *self._guards)

    async def increment(self, request):
        return int((await self._run("increment", request["key"], *self._guards))[0]["results"][0]["value"])

    async def touch(self, request):
        await self._run("touch", request["key"], *flags(request, ttl_ms="--ttl"), *self._guards)

    async def batch(self, request):
        body = json.dumps({"operations": request["operations"]}).encode()
        [applied] = await self._run("batch", "-", *self._guards, given=body)
        return [record(result.get("record")) for result in applied["results"]]

    async def list(self, request):
        options = flags(request, prefix="--prefix", start="--start", end="--end", keys_only="--keys-only")
        return [record(found) for found in await self._run("list", *options)]

    async def watch(self, request):
        words = [request["key"]] if "key" in request else []
        options = flags(request, prefix="--prefix", after="--from")
        self.command = await self._start("watch", *words, *options, "--cursors", "--output=json")
        await self.command.says("watching")

    async def observe(self, request):
        self.command = await self._start("elect", request["key"], "--observe", "--output=json")
        await self.command.says("observing")

    async def next(self, _):
        found = json.loads(await self.command.line())
        if "leader" in found:
            return found["leader"]
        return {**record(found), "deleted": found["event"] == "delete", "cursor": found["cursor"]}

    async def session(self, request):
        self._ttl = flags(request, ttl_ms="--ttl")

    async def _put_ephemeral(self, request):
        if self.command:
            raise Failure("unsupported", "a session of the CLI has one put")
        self.command = await self._start(
            "put", request["key"], request["value"], "--ephemeral", *self._ttl, *self._guards
        )
        await self.command.first_line()

    async def _hold(self, request, *words):
        options = ["--try"] if request.get("wait_ms") == 0 else ["--await-gateway", *flags(request, wait_ms="--for")]
        # A short grace leaves most of the timeout to the lease.
        options += [*flags(request, ttl_ms="--timeout"), "--grace=300ms", *self._guards]
        self.command = await self._start(*words, *options, "--", *HOLDER)
        self._job, token, guard = (await self.command.first_line()).split()
        return int(token), guard

    async def lock(self, request):
        token, fence = await self._hold(request, "lock", request["name"])
        self._guards = [f"--fence={fence}"]
        return token

    async def lock_key(self, request):
        token, lock = await self._hold(request, "lock", "--key", request["key"])
        self._guards = [*self._guards, f"--holding={lock}"]
        return token

    async def campaign(self, request):
        token, self._lock = await self._hold(request, "elect", request["key"], request["value"])
        self._key, self._guards = request["key"], [*self._guards, f"--holding={self._lock}"]
        return token

    async def proclaim(self, request):
        await self._run("elect", self._key, request["value"], f"--proclaim={self._lock}")

    async def lost(self, _):
        if self._job:
            return not Path("/proc", self._job).exists()
        return bool(self.command) and self.command.process.returncode is not None

    async def join(self, request):
        options = [*flags(request, shards="--shards", ttl_ms="--timeout"), "--no-fence"]
        self.command = await self._start("pools", "run", request["pool"], *options, "--", "sleep", "3600")
        await self.command.says("joined")

    async def owned(self, _):
        latest = dict(re.findall(r"shard (\d+): (?:started, with token (\d+))?", self.command.said))
        return sorted([int(shard), int(token)] for shard, token in latest.items() if token)

    async def close(self, _):
        if self.pending > 1:
            raise Failure("unsupported", "each call is a process of its own")
        commands = [handle.command for handle in (self, *self.opened) if handle.command]
        for command in commands:
            command.stop()
        await asyncio.gather(*(command.ended() for command in commands), return_exceptions=True)


async def perform(request, handles, calls):
    op = request["op"]
    if op == "cancel":
        if call := calls.get(request["call"]):
            call.cancel()
        return None
    if op == "language":
        return "cli"
    if op == "connect":
        if request.get("stateful"):
            raise Failure("unsupported", "each call is a process of its own")
        connection = flags(request, token_file="--token-file", ca_file="--ca")
        if "gateways" in request:
            connection.append(f"--gateway={','.join(request['gateways'])}")
        handles[request["as"]] = Handle(None, connection, flags(request, fence="--fence"))
        return None
    if not hasattr(Handle, op):
        raise Failure("unsupported", f"the CLI has no {op}")
    handle = on = handles[request["on"]]
    if "as" in request:
        handle = handles[request["as"]] = on.derive()
    on.root.pending += 1
    try:
        return await getattr(handle, op)(request)
    finally:
        on.root.pending -= 1


async def respond(request, handles, calls):
    try:
        response = {"ok": await perform(request, handles, calls)}
    except Failure as error:
        response = {"error": error.error}
    except asyncio.CancelledError:
        response = {"error": {"kind": "cancelled"}}
    except Exception as error:  # noqa: BLE001  # reported
        response = {"error": {"kind": "other", "message": repr(error)}}
    del calls[request["id"]]
    print(json.dumps({"id": request["id"], **response}), flush=True)


async def main():
    handles, calls = {}, {}
    while line := await asyncio.to_thread(sys.stdin.readline):
        request = json.loads(line)
        calls[request["id"]] = asyncio.create_task(respond(request, handles, calls))
    for handle in handles.values():
        if handle.command and handle.command.process.returncode is None:
            handle.command.process.kill()
            await handle.command.process.wait()


if __name__ == "__main__":
    asyncio.run(main())
