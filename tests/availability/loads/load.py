"""Makes the calls of the availability matrix through a Python client: `load.py threads|aio`. See ../README.md."""

import asyncio
import os
import sys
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


@contextmanager
def reporting_errors(request):
    try:
        yield
    except evenkeel.EvenkeelError as error:
        outcome = "unknown" if isinstance(error, evenkeel.OutcomeUnknown) else "failed"
        respond(request, f"{outcome} {error!r}")
    except Exception:  # noqa: BLE001  # the runner reports the exit
        traceback.print_exc()
        os._exit(1)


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
    tasks = set()
    async for line in lines:
        request, op, name, key, number = line.decode().split()
        if op == "connect":
            clients[name] = (aio if is_async else evenkeel).Client(key.split(","), timeout=int(number) / 1000)
            respond(request, "ok")
        elif is_async:
            task = asyncio.create_task(perform_async(clients[name], request, op, key, int(number)))
            tasks.add(task)
            task.add_done_callback(tasks.remove)
        else:
            threads.submit(perform, clients[name], request, op, key, int(number))
    # Threads still wait for locks and watches.
    os._exit(0)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1] == "aio"))
