"""Members and locks for asyncio. Threads renew their leases, so a blocked event loop loses none."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from contextlib import suppress

import evenkeel
from evenkeel.aio._gateways import Gateways
from evenkeel.aio._handles import Handle, LoopLost
from evenkeel.aio._sessions import Scope


class Grant(Scope):
    """As `evenkeel.Grant`."""

    def __init__(self, gateways: Gateways, grant: evenkeel.Grant) -> None:
        super().__init__(gateways, grant)
        self._grant, self.lost = grant, LoopLost(grant.lost)
        self.pool, self.shard, self.token = grant.pool, grant.shard, grant.token

    def __repr__(self) -> str:
        return repr(self._grant)

    @property
    def may_decline(self) -> bool:
        return self._grant.may_decline

    async def raise_fence(self, *partitions: int) -> None:
        await self._gateways.run(self._grant._operations.raise_fence(partitions))


Load = Callable[[Grant], object]
Unload = Callable[[Grant], Awaitable[bool | None] | bool | None]


async def _call(callback: Load, grant: Grant) -> object:
    result = callback(grant)
    # A task that a plain function has started is the shard's work, not its load.
    return await result if inspect.iscoroutine(result) else result


class Callbacks:
    """Runs callbacks on the event loop for a member's threads."""

    def __init__(self, gateways: Gateways, load: Load, unload: Unload) -> None:
        self._gateways, self._load, self._unload = gateways, load, unload
        self._loop = asyncio.get_running_loop()
        # By token.
        self.grants: dict[int, Grant] = {}

    def load(self, grant: evenkeel.Grant) -> None:
        asyncio.run_coroutine_threadsafe(self._load_until_lost(grant), self._loop).result()

    def unload(self, grant: evenkeel.Grant) -> bool:
        keeps = grant.may_decline
        try:
            called = asyncio.run_coroutine_threadsafe(_call(self._unload, self.grants[grant.token]), self._loop)
            keeps = called.result() is False and keeps
        finally:
            if not keeps:
                self.grants.pop(grant.token, None)
        return not keeps

    async def _load_until_lost(self, blocking: evenkeel.Grant) -> None:
        grant = self.grants[blocking.token] = Grant(self._gateways, blocking)
        loading, lost = asyncio.create_task(_call(self._load, grant)), asyncio.create_task(grant.lost.wait())
        if not grant.lost.is_set():
            await asyncio.wait([loading, lost], return_when=asyncio.FIRST_COMPLETED)
        lost.cancel()
        loading.cancel()
        await loading


async def _leave(member: evenkeel.Member) -> None:
    member.leave(wait=False)
    if member._may_wait:
        await LoopLost(member._over).wait()
        member.wait(0)


class Member(Handle):
    """As `evenkeel.Member`."""

    def __init__(self, member: evenkeel.Member, callbacks: Callbacks) -> None:
        self._member, self._callbacks, self._over = member, callbacks, LoopLost(member._over)

    @property
    def id(self) -> str:
        return self._member.id

    @property
    def owned(self) -> list[Grant]:
        return [grant for owned in self._member.owned if (grant := self._callbacks.grants.get(owned.token))]

    async def wait(self, timeout: float | None = None) -> bool:
        self._member._check_wait(timeout)
        with suppress(TimeoutError):
            await asyncio.wait_for(self._over.wait(), timeout)
        return self._member.wait(0)

    async def leave(self, *, wait: bool = True) -> None:
        self._member.leave(wait=False)
        if wait:
            await self.close()

    async def close(self) -> None:
        await _leave(self._member)


class Lock(Grant, Handle):
    """As `evenkeel.Lock`."""

    _grant: evenkeel.Lock

    @property
    def is_held(self) -> bool:
        return self._grant.is_held

    async def close(self) -> None:
        await _leave(self._grant._member)

    release = close
