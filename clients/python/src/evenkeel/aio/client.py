"""The entry point for asyncio."""

from collections.abc import Sequence

import evenkeel
from evenkeel._calls import Wait
from evenkeel._lease import join_request
from evenkeel._settings import File, Tls
from evenkeel._streams import PoolFeed
from evenkeel._threads import spawn
from evenkeel.aio._gateways import Gateways, Stream
from evenkeel.aio._handles import Handle, in_thread, opens
from evenkeel.aio._leases import Callbacks, Load, Lock, Member, Unload
from evenkeel.aio._sessions import Scope
from evenkeel.pools import Pool
from evenkeel.records import Colocation


class Client(Scope, Handle):
    """As `evenkeel.Client`. What returns a handle takes either `await` or `async with`."""

    def __init__(
        self,
        gateways: str | Sequence[str] | None = None,
        *,
        tls: Tls | None = None,
        token: str | None = None,
        token_file: File | None = None,
        fence: str | None = None,
        timeout: float = 15,
        attempt_timeout: float = 2,
    ) -> None:
        blocking = evenkeel.Client(
            gateways,
            tls=tls,
            token=token,
            token_file=token_file,
            fence=fence,
            timeout=timeout,
            attempt_timeout=attempt_timeout,
        )
        self._calls = blocking._gateways.calls
        super().__init__(Gateways(blocking._gateways), blocking)

    async def close(self) -> None:
        """A thread releases what the client holds, even if this is cancelled."""
        blocking = self._blocking._gateways
        try:
            if blocking.holdings.may_wait:
                await in_thread(blocking.close, lambda: None)
            else:
                spawn("close", blocking.close)
        finally:
            await self._gateways.close()

    @opens
    async def join(
        self,
        pool: str,
        *,
        shards: int,
        load: Load,
        unload: Unload,
        name: str | None = None,
        info: str = "",
        timeout: float = 10,
        unload_time: float | None = None,
        automatic: bool = False,
        workers: int = 8,
    ) -> Member:
        """The callbacks run on this event loop, and may be async. A load is cancelled if its shard has to go."""
        request = join_request(pool, shards, name, timeout)
        callbacks = Callbacks(self._gateways, load, unload)
        request.info = info
        request.automatic = automatic
        member = evenkeel.Member(
            self._blocking._gateways, request, callbacks.load, callbacks.unload, unload_time, workers
        )
        await in_thread(lambda: member._start(self._calls.timeout), member._lease.leave)
        return Member(member, callbacks)

    async def pool(self, name: str) -> Pool:
        async with Stream(self._gateways, PoolFeed(self._calls, name, self._calls.timeout)) as pools:
            return await anext(pools)

    @opens
    async def watch_pool(self, name: str) -> Stream[Pool]:
        return Stream(self._gateways, PoolFeed(self._calls, name))

    @opens
    async def lock(
        self,
        name: str,
        *,
        wait: float | None = None,
        timeout: float = 10,
        holder: str | None = None,
        fence: bool = True,
    ) -> Lock:
        lock = evenkeel.Lock(self._blocking._gateways, join_request(name, 1, holder, timeout))
        return Lock(self._gateways, await in_thread(lambda: lock._acquire(Wait(wait), fence), lock._abandon))

    async def try_lock(
        self, name: str, *, timeout: float = 10, holder: str | None = None, fence: bool = True
    ) -> Lock | None:
        try:
            return await self.lock(name, wait=0, timeout=timeout, holder=holder, fence=fence)
        except evenkeel.LockTimeout:
            return None

    async def colocate(self, prefix: str, segments: int = 1) -> None:
        await self._gateways.run(self._operations.colocate(prefix, segments))

    async def colocations(self) -> list[Colocation]:
        return await self._gateways.run(self._operations.colocations())
