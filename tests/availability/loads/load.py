"""Makes the calls of the availability matrix through a Python client: `load.py threads|aio`. See ../README.md."""

import asyncio
import os
import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import evenkeel
from evenkeel import aio

# More than the calls that wait for a partition without a quorum.
THREADS_MAX = 1000


def respond(request, outcome):
    # One write, so that the lines of two threads do not mix.
    os.write(sys.stdout.fileno(), f"{request} {outcome}\n".encode())


def outcome_of(error):
    return "unknown" if isinstance(error, evenkeel.OutcomeUnknown) else "failed"


@contextmanager
def reporting_errors(request):
    try:
        yield
    except evenkeel.EvenkeelError as error:
        respond(request, f"{outcome_of(error)} {error!r}")
    except Exception:  # noqa: BLE001  # the runner reports the exit
        traceback.print_exc()
        os._exit(1)


class Tally:
    """Responds once all puts of a group have ended."""

    def __init__(self, request, count):
        self.request = request
        self._count = count
        self._outcomes = {"ok": 0, "unknown": 0, "failed": 0}
        self._example = ""
        self._lock = threading.Lock()

    def add(self, error=None):
        with self._lock:
            self._outcomes[outcome_of(error) if error else "ok"] += 1
            if error and not self._example:
                self._example = repr(error)
            if sum(self._outcomes.values()) == self._count:
                respond(self.request, "ended {ok} {unknown} {failed} ".format_map(self._outcomes) + self._example)


def put(client, key, value, tally, expiry):
    """A call cannot begin without a thread. So one that has waited for a thread until its deadline is not made."""
    with reporting_errors(tally.request):
        try:
            if time.monotonic() > expiry:
                raise TimeoutError("no thread was free")
            client.put(key, value)
            tally.add()
        except (evenkeel.EvenkeelError, TimeoutError) as error:
            tally.add(error)


async def put_async(client, key, value, tally):
    with reporting_errors(tally.request):
        try:
            await client.put(key, value)
            tally.add()
        except evenkeel.EvenkeelError as error:
            tally.add(error)


def call(client, op, key, number):
    return client.put(key, bytes(number)) if op == "put" else getattr(client, op)(key)


def perform(client, request, op, key, number):
    with reporting_errors(request):
        if op == "lock":
            lock = client.lock_key(key, number / 1000)
            respond(request, "held")
            lock.lost.wait()
            respond(request, "lost")
        elif op == "watch":
            watch = client.watch(key=key)
            respond(request, "open")
            for _ in watch:
                respond(request, "change")
        elif op == "abandon":
            respond(request, "unsupported")
        else:
            call(client, op, key, number)
            respond(request, "ok")


async def perform_async(client, request, op, key, number):
    with reporting_errors(request):
        if op == "lock":
            lock = await client.lock_key(key, number / 1000)
            respond(request, "held")
            await lock.lost.wait()
            respond(request, "lost")
        elif op == "watch":
            watch = await client.watch(key=key)
            respond(request, "open")
            async for _ in watch:
                respond(request, "change")
        elif op == "abandon":
            try:
                await asyncio.wait_for(client.put(key, "abandoned"), number / 1000)
                respond(request, "ok")
            except TimeoutError:
                respond(request, "cancelled")
        else:
            await call(client, op, key, number)
            respond(request, "ok")


async def main(is_async):
    lines = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    threads = ThreadPoolExecutor(THREADS_MAX)
    clients = {}
    timeouts = {}
    tasks = set()

    def spawn(coroutine):
        task = asyncio.create_task(coroutine)
        tasks.add(task)
        task.add_done_callback(tasks.remove)

    async for line in lines:
        request, op, name, key, number, count = line.decode().split()
        if op == "connect":
            timeouts[name] = int(number) / 1000
            clients[name] = (aio if is_async else evenkeel).Client(key.split(","), timeout=timeouts[name])
            respond(request, "ok")
        elif op == "puts":
            tally = Tally(request, int(count))
            value = bytes(int(number))
            for index in range(int(count)):
                if is_async:
                    spawn(put_async(clients[name], f"{key}{index}", value, tally))
                else:
                    threads.submit(put, clients[name], f"{key}{index}", value, tally, time.monotonic() + timeouts[name])
        elif is_async:
            spawn(perform_async(clients[name], request, op, key, int(number)))
        else:
            threads.submit(perform, clients[name], request, op, key, int(number))
    # Threads still wait for locks and watches.
    os._exit(0)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1] == "aio"))
