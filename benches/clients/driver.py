"""Runs the workloads of `run.py` through a Python client. Usage: driver.py python|aio evenkeel|etcd ADDRESSES"""

import asyncio
import importlib
import random
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import evenkeel
import evenkeel.aio

OWN_KEYS = 10
BATCH_KEYS = 4
TTL_SECONDS = 60
# Values are random parts of this, so they do not compress.
NOISE = random.randbytes(16 << 20)


@dataclass
class Call:
    caller: int
    number: int
    value: bytes

    @property
    def prefix(self) -> bytes:
        return b"own/%d/" % self.caller

    @property
    def key(self) -> bytes:
        return b"own/%d/%d" % (self.caller, self.number % OWN_KEYS)

    @property
    def batch_keys(self) -> list[bytes]:
        return [b"groups/%d/%d" % (self.caller, index) for index in range(BATCH_KEYS)]

    @property
    def lock(self) -> bytes:
        return b"locks/%d" % self.caller

    @property
    def session_key(self) -> bytes:
        return b"sessions/%d" % self.caller


class Measurement:
    """One line of the input."""

    def __init__(self, line: str) -> None:
        self.workload, *numbers = line.split()
        self.callers, self._value_bytes, self._millis, self._calls_min = map(int, numbers)
        self._began = time.monotonic()

    def calls(self, caller: int) -> Iterator[Call]:
        number = 0
        while number < self._calls_min or time.monotonic() < self._began + self._millis / 1000:
            start = random.randrange(len(NOISE) - self._value_bytes)
            yield Call(caller, number, NOISE[start : start + self._value_bytes])
            number += 1

    def report(self, counts: list[int]) -> None:
        print(sum(counts) / (time.monotonic() - self._began), flush=True)


def evenkeel_call(client: evenkeel.Client, workload: str, call: Call) -> None:
    match workload:
        case "put":
            client.put(call.key, call.value)
        case "get":
            assert client.get(call.key)
        case "swap":
            record = client.get(call.key)
            assert record and record.revision
            client.put(call.key, call.value, expect=record.revision)
        case "batch":
            client.batch([evenkeel.Put(key, call.value) for key in call.batch_keys])
        case "list":
            assert len(list(client.scan(call.prefix))) == OWN_KEYS
        case "lock":
            with client.lock_key(call.lock, ttl=TTL_SECONDS):
                pass
        case "session":
            with client.session(ttl=TTL_SECONDS) as session:
                session.put(call.session_key, call.value)
        case _:
            raise ValueError(workload)


async def evenkeel_aio_call(client: evenkeel.aio.Client, workload: str, call: Call) -> None:
    match workload:
        case "put":
            await client.put(call.key, call.value)
        case "get":
            assert await client.get(call.key)
        case "swap":
            record = await client.get(call.key)
            assert record and record.revision
            await client.put(call.key, call.value, expect=record.revision)
        case "batch":
            await client.batch([evenkeel.Put(key, call.value) for key in call.batch_keys])
        case "list":
            assert len([record async for record in client.scan(call.prefix)]) == OWN_KEYS
        case "lock":
            async with client.lock_key(call.lock, ttl=TTL_SECONDS):
                pass
        case "session":
            async with client.session(ttl=TTL_SECONDS) as session:
                await session.put(call.session_key, call.value)
        case _:
            raise ValueError(workload)


def etcd_call(client: Any, workload: str, call: Call) -> None:
    steps = client.transactions
    match workload:
        case "put":
            client.put(call.key, call.value)
        case "get":
            assert client.get(call.key)[0]
        case "swap":
            is_unchanged = steps.mod(call.key) == client.get(call.key)[1].mod_revision
            assert client.transaction([is_unchanged], [steps.put(call.key, call.value)], [])[0]
        case "batch":
            client.transaction([], [steps.put(key, call.value) for key in call.batch_keys], [])
        case "list":
            assert len(list(client.get_prefix(call.prefix))) == OWN_KEYS
        case "lock":
            with client.lock(call.lock.decode(), ttl=TTL_SECONDS):
                pass
        case "session":
            lease = client.lease(TTL_SECONDS)
            client.put(call.session_key, call.value, lease=lease)
            lease.revoke()
        case _:
            raise ValueError(workload)


async def etcd_aio_call(client: Any, workload: str, call: Call) -> None:
    steps = client.transactions
    match workload:
        case "put":
            await client.put(call.key, call.value)
        case "get":
            assert await client.get(call.key)
        case "swap":
            is_unchanged = steps.mod(call.key) == (await client.get(call.key)).mod_revision
            assert (await client.transaction([is_unchanged], [steps.put(call.key, call.value)], []))[0]
        case "batch":
            await client.transaction([], [steps.put(key, call.value) for key in call.batch_keys], [])
        case "list":
            assert len(list(await client.get_prefix(call.prefix))) == OWN_KEYS
        case "lock":
            async with client.lock(call.lock, ttl=TTL_SECONDS):
                pass
        case "session":
            lease = await client.lease(TTL_SECONDS)
            await client.put(call.session_key, call.value, lease=lease)
            await lease.revoke()
        case _:
            raise ValueError(workload)


def drive_threads[C](client: C, make: Callable[[C, str, Call], None]) -> None:
    def repeat(measurement: Measurement, caller: int) -> int:
        count = 0
        for call in measurement.calls(caller):
            make(client, measurement.workload, call)
            count += 1
        return count

    for measurement in map(Measurement, sys.stdin):
        with ThreadPoolExecutor(measurement.callers) as threads:
            counts = [threads.submit(repeat, measurement, caller) for caller in range(measurement.callers)]
        measurement.report([count.result() for count in counts])


async def drive_tasks[C](client: C, make: Callable[[C, str, Call], Awaitable[None]]) -> None:
    async def repeat(measurement: Measurement, caller: int) -> int:
        count = 0
        for call in measurement.calls(caller):
            await make(client, measurement.workload, call)
            count += 1
        return count

    while line := await asyncio.to_thread(sys.stdin.readline):
        measurement = Measurement(line)
        measurement.report(await asyncio.gather(*(repeat(measurement, caller) for caller in range(measurement.callers))))


def etcd_client(module: str, kind: str, address: str) -> Any:
    """Only this benchmark installs etcd's clients, and they cannot share a process. Each takes one address."""
    host, port = address.split(":")
    return getattr(importlib.import_module(module), kind)(host, int(port))


async def main_aio(system: str, addresses: list[str]) -> None:
    if system == "etcd":
        async with etcd_client("aetcd", "Client", addresses[0]) as etcd:
            await drive_tasks(etcd, etcd_aio_call)
    else:
        async with evenkeel.aio.Client(addresses) as client:
            await drive_tasks(client, evenkeel_aio_call)


def main(interface: str, system: str, addresses: list[str]) -> None:
    if interface == "aio":
        asyncio.run(main_aio(system, addresses))
    elif system == "etcd":
        drive_threads(etcd_client("pyetcd", "Etcd3Client", addresses[0]), etcd_call)
    else:
        with evenkeel.Client(addresses) as client:
            drive_threads(client, evenkeel_call)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], sys.argv[3].split(","))
