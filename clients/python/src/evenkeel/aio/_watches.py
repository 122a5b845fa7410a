"""Watches and mirrors for asyncio."""

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress

from evenkeel import errors
from evenkeel._calls import now
from evenkeel._copy import Copy
from evenkeel._operations import Operations
from evenkeel._streams import ChangeFeed
from evenkeel.aio._gateways import Gateways, Stream
from evenkeel.aio._handles import Handle
from evenkeel.records import Change, Cursor, Data, Record

# Reads raise once the mirror's event loop has been stopped for about this long.
_STOPPED_SECONDS = 2


class Watch(Stream[Change]):
    """As `evenkeel.Watch`, with `async for`."""

    _feed: ChangeFeed

    @property
    def cursor(self) -> Cursor:
        return self._feed.cursor


class Mirror(Copy, Handle):
    """As `evenkeel.Mirror`. A task keeps it up to date, and reads need no `await`."""

    def __init__(
        self, gateways: Gateways, operations: Operations, prefix: Data, records: dict[bytes, Record], watch: Watch
    ) -> None:
        super().__init__(prefix, records)
        self._gateways = gateways
        self._operations = operations
        self._moved = asyncio.Event()
        self._watch = watch
        self._task = asyncio.create_task(self._follow())
        self._task.add_done_callback(self._ended)
        self._tick()

    async def wait_for(self, holds: Callable[[Mirror], object], timeout: float | None = None) -> bool:
        async def wait() -> None:
            while not (self._is_closed or holds(self)):
                self._moved.clear()
                await self._moved.wait()

        with suppress(TimeoutError):
            await asyncio.wait_for(wait(), timeout)
        return bool(holds(self))

    async def close(self) -> None:
        self._is_closed = True
        await self._watch.close()
        if self._home.is_here and self._task.cancel():
            await asyncio.wait([self._task])

    def _tick(self) -> None:
        self._ran_at = now()
        if not self._is_closed:
            self._task.get_loop().call_later(_STOPPED_SECONDS / 4, self._tick)

    def _current(self) -> threading.Condition:
        changed = super()._current()
        if not (self._is_closed or self._task.get_loop().is_running()) and now() > self._ran_at + _STOPPED_SECONDS:
            raise errors.EvenkeelError(
                "this mirror is not current, because its event loop has stopped; "
                "open it in a loop that keeps running, or with evenkeel.Client"
            )
        return changed

    def _ended(self, _: object) -> None:
        if not self._is_closed:
            self._failed(errors.EvenkeelError("the mirror's event loop or client has ended; open another"))
        self._moved.set()

    async def _follow(self) -> None:
        while not self._is_closed:
            try:
                if self._must_list:
                    records, feed = await self._gateways.run(self._operations.copy(self._prefix))
                    self._watch = Watch(self._gateways, feed)
                    self._replace(records)
                elif first := await anext(self._watch, None):
                    self._apply([first, *self._watch._feed.take_all()])
            except errors.EvenkeelError as error:
                await asyncio.sleep(self._failed(error))
            self._moved.set()
