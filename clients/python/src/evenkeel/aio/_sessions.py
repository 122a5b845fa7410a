"""Sessions, key locks and elections for asyncio. Threads renew and release them, whatever happens to a task."""

import asyncio
from contextlib import suppress

import evenkeel
from evenkeel import _scope
from evenkeel._calls import Wait
from evenkeel._lease import process_name
from evenkeel.aio._gateways import Gateways
from evenkeel.aio._handles import Handle, LoopLost, opens
from evenkeel.aio._store import Reader, Store
from evenkeel.key_lock import Contender
from evenkeel.records import ANY, Condition, Data, Put, Written


async def _close(session: evenkeel.Session) -> None:
    session._begin_close()
    with suppress(TimeoutError):
        await asyncio.wait_for(LoopLost(session._over).wait(), session._gateways.calls.timeout)


class Session(Reader, Handle):
    """As `evenkeel.Session`."""

    def __init__(self, gateways: Gateways, session: evenkeel.Session) -> None:
        super().__init__(gateways, session._operations)
        self._session, self.lost = session, LoopLost(session.lost)

    async def put(self, key: Data, value: Data, *, expect: Condition = ANY) -> Written:
        return await self._gateways.run(self._session._put(Put(key, value, expect, self._session._ttl)))

    async def delete(self, key: Data) -> None:
        await self._gateways.run(self._session._delete(key))

    async def close(self) -> None:
        await _close(self._session)


class KeyLock(Store, Handle):
    """As `evenkeel.KeyLock`."""

    def __init__(self, gateways: Gateways, lock: evenkeel.KeyLock) -> None:
        super().__init__(gateways, lock._operations)
        self._lock, self.key, self.token, self.lost = lock, lock.key, lock.token, LoopLost(lock.lost)

    @property
    def is_held(self) -> bool:
        return self._lock.is_held

    async def close(self) -> None:
        await _close(self._lock._session)

    release = close


class Leadership(KeyLock):
    """As `evenkeel.Leadership`."""

    async def proclaim(self, value: Data) -> None:
        await self.update(self.key, value)

    resign = KeyLock.close


class Scope(Store):
    """What clients and grants open."""

    def __init__(self, gateways: Gateways, blocking: _scope.Scope) -> None:
        super().__init__(gateways, blocking._operations)
        self._blocking = blocking

    @opens
    async def session(self, ttl: float = 10) -> Session:
        return Session(self._gateways, self._blocking.session(ttl))

    @opens
    async def lock_key(self, key: Data, ttl: float = 10, wait: float | None = None) -> KeyLock:
        return KeyLock(self._gateways, await self._acquire_key(key, process_name(), ttl, Wait(wait)))

    @opens
    async def campaign(self, key: Data, value: Data, ttl: float = 10, wait: float | None = None) -> Leadership:
        return Leadership(self._gateways, await self._acquire_key(key, value, ttl, Wait(wait)))

    async def _acquire_key(self, key: Data, value: Data, ttl: float, wait: Wait) -> evenkeel.KeyLock:
        contender = Contender(self._blocking._gateways, self._operations, key, value, ttl)
        return await self._gateways.run(contender.acquire(evenkeel.KeyLock, wait))
