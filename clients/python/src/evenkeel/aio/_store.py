"""The calls on records that clients, grants, locks and sessions have in common, as coroutines."""

from collections.abc import AsyncIterator, Iterable
from contextlib import suppress

from evenkeel import errors
from evenkeel._operations import Operations, Selection
from evenkeel._streams import ChangeFeed, LeaderFeed, StartFeed
from evenkeel.aio._gateways import Gateways, Stream
from evenkeel.aio._handles import opens
from evenkeel.aio._watches import Mirror, Watch
from evenkeel.records import (
    ANY,
    Condition,
    Cursor,
    Data,
    Delete,
    Increment,
    Leader,
    Operation,
    Page,
    Put,
    Record,
    SetTtl,
    Touch,
    Update,
    Written,
    to_bytes,
)
from evenkeel.watch import watched_key


class Reader:
    def __init__(self, gateways: Gateways, operations: Operations) -> None:
        self._gateways = gateways
        self._operations = operations

    async def get(self, key: Data, *, stale: bool = False) -> Record | None:
        # A stale get may be served where the calls before it are not.
        timeout = None if stale else await self._gateways.turn()
        return await self._gateways.run(self._operations.get(key, stale, timeout))

    async def page(
        self,
        prefix: Data = b"",
        *,
        size: int = 1000,
        token: bytes = b"",
        stale: bool = False,
        start: Data = b"",
        end: Data = b"",
        keys_only: bool = False,
    ) -> Page:
        selection = Selection(prefix, start, end, keys_only)
        return await self._gateways.run(self._operations.page(selection, size, token, stale))

    async def scan(
        self,
        prefix: Data = b"",
        *,
        page_size: int = 1000,
        stale: bool = False,
        start: Data = b"",
        end: Data = b"",
        keys_only: bool = False,
    ) -> AsyncIterator[Record]:
        selection = Selection(prefix, start, end, keys_only, is_scan=True)
        token = b""
        while True:
            page = await self._gateways.run(self._operations.page(selection, page_size, token, stale))
            for record in page.records:
                yield record
            if not (token := page.next_token):
                return

    @opens
    async def watch(self, prefix: Data = b"", *, after: Cursor | None = None, key: Data | None = None) -> Watch:
        if key is None:
            feed = await self._gateways.run(self._operations.watch(prefix, after))
            if not after:
                await self._try_watch(prefix=prefix)
            return Watch(self._gateways, feed)
        key = watched_key(prefix, key)
        calls = self._gateways.calls
        return Watch(self._gateways, ChangeFeed(calls, after or await self._try_watch(key=key), key=key))

    async def _try_watch(self, *, prefix: Data = b"", key: bytes = b"") -> Cursor:
        async with Stream(self._gateways, StartFeed(self._gateways.calls, to_bytes(prefix), key)) as cursors:
            return await anext(cursors)

    @opens
    async def mirror(self, prefix: Data = b"") -> Mirror:
        records, feed = await self._gateways.run(self._operations.copy(prefix))
        watch = Watch(self._gateways, feed)
        feed.is_opening = True
        try:
            # If changes are gone already, the mirror lists again.
            with suppress(errors.PositionNotAvailable):
                await watch._read_until(lambda: not feed.is_opening)
        except BaseException:
            await watch.close()
            raise
        return Mirror(self._gateways, self._operations, prefix, records, watch)

    @opens
    async def observe(self, key: Data) -> Stream[Leader | None]:
        return Stream(self._gateways, LeaderFeed(self._gateways.calls, to_bytes(key)))


class Store(Reader):
    async def put(self, key: Data, value: Data, *, expect: Condition = ANY, ttl: float | None = None) -> Written:
        return (await self.batch([Put(key, value, expect, ttl)]))[0]

    async def update(self, key: Data, value: Data, *, expect: Condition = ANY) -> Written:
        return (await self.batch([Update(key, value, expect)]))[0]

    async def set_ttl(self, key: Data, ttl: float | None, *, expect: Condition = ANY) -> Written:
        return (await self.batch([SetTtl(key, ttl, expect)]))[0]

    async def delete(self, key: Data, *, expect: Condition = ANY) -> Written:
        return (await self.batch([Delete(key, expect)]))[0]

    async def touch(self, key: Data, *, expect: Condition = ANY) -> Written:
        return (await self.batch([Touch(key, expect)]))[0]

    async def increment(self, key: Data, by: int = 1, ttl: float | None = None, *, expect: Condition = ANY) -> int:
        timeout = await self._gateways.turn()
        return await self._gateways.run(self._operations.increment(Increment(key, by, ttl, expect), timeout))

    async def batch(self, operations: Iterable[Operation]) -> list[Written]:
        return await self._gateways.run(self._operations.batch(operations, await self._gateways.turn()))
