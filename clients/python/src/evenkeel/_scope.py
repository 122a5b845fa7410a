"""What clients and grants open. All of it writes with their fence."""

from evenkeel._calls import Wait
from evenkeel._lease import process_name
from evenkeel._session import Session
from evenkeel._store import Store
from evenkeel.key_lock import Contender, KeyLock, Leadership
from evenkeel.records import Data


class Scope(Store):
    def session(self, ttl: float = 10) -> Session:
        """Its records expire `ttl` seconds after this process has died."""
        return Session(self._gateways, self._operations, ttl)

    def lock_key(self, key: Data, ttl: float = 10, wait: float | None = None) -> KeyLock:
        """As `Client.lock`, for any number of names: the lock is the record `key`. Waiters get it in no order."""
        contender = Contender(self._gateways, self._operations, key, process_name(), ttl)
        return self._gateways.run(contender.acquire(KeyLock, Wait(wait)))

    def campaign(self, key: Data, value: Data, ttl: float = 10, wait: float | None = None) -> Leadership:
        """Returns once this process leads the election `key`: it holds that key lock, whose record has `value`."""
        contender = Contender(self._gateways, self._operations, key, value, ttl)
        return self._gateways.run(contender.acquire(Leadership, Wait(wait)))
