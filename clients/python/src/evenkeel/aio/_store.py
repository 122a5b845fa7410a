"""The calls on records that clients, grants and locks have in common, as coroutines."""

from collections.abc import AsyncIterator, Iterable

from evenkeel._operations import Operations
from evenkeel.aio._gateways import Gateways
from evenkeel.records import ANY, Condition, Data, Delete, Increment, Operation, Page, Put, Record, Touch, Written


class Store:
    def __init__(self, gateways: Gateways, operations: Operations) -> None:
        self._gateways, self._operations = gateways, operations

    async def put(self, key: Data, value: Data, *, expect: Condition = ANY, ttl: float | None = None) -> Written:
        return (await self.batch([Put(key, value, expect, ttl)]))[0]

    async def delete(self, key: Data, *, expect: Condition = ANY) -> Written:
        return (await self.batch([Delete(key, expect)]))[0]

    async def touch(self, key: Data, *, expect: Condition = ANY) -> Written:
        return (await self.batch([Touch(key, expect)]))[0]

    async def increment(self, key: Data, by: int = 1, ttl: float | None = None, *, expect: Condition = ANY) -> int:
        return await self._gateways.run(self._operations.increment(Increment(key, by, ttl, expect)))

    async def batch(self, operations: Iterable[Operation]) -> list[Written]:
        return await self._gateways.run(self._operations.batch(operations))

    async def get(self, key: Data, *, stale: bool = False) -> Record | None:
        return await self._gateways.run(self._operations.get(key, stale))

    async def page(self, prefix: Data = b"", *, size: int = 1000, token: bytes = b"", stale: bool = False) -> Page:
        return await self._gateways.run(self._operations.page(prefix, size, token, stale))

    async def scan(self, prefix: Data = b"", *, page_size: int = 1000, stale: bool = False) -> AsyncIterator[Record]:
        token = b""
        while True:
            page = await self.page(prefix, size=page_size, token=token, stale=stale)
            for record in page.records:
                yield record
            if not (token := page.next_token):
                return
