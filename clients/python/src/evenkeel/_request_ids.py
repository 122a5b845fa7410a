"""Makes retried writes apply at most once, and abandoned ones never after a later write of their key. No I/O.

A client id has one write in flight, so there are as many as there have been concurrent writes. A partition refuses a
lower sequence than it has seen, so the client id of an abandoned write is kept for the next write of one of its keys.
"""

import secrets
import threading
from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

# A client remembers so many keys of abandoned writes, and then forgets the oldest write.
_ABANDONED_KEYS_MAX = 16_384


class RequestId(NamedTuple):
    client: int
    sequence: int

    def plus(self, count: int) -> RequestId:
        return RequestId(self.client, self.sequence + count)


@dataclass(eq=False, slots=True)
class _Abandoned:
    """A write that has ended in doubt. The next sequence is for barriers, and the one after that for its heir."""

    id: RequestId
    keys: frozenset[bytes]
    has_heir: bool = False


@dataclass(slots=True)
class Loan:
    """The id of one write and all its retries."""

    id: RequestId
    # The abandoned write whose client id it has.
    supersedes: _Abandoned | None = None


@dataclass(slots=True)
class Barrier:
    """A write without effect, after which an abandoned write of its key can no longer be applied."""

    id: RequestId
    key: bytes
    supersedes: _Abandoned


class RequestIds:
    """Those of one client in one process. `idle` has the last id of each free client id, and others may share it."""

    def __init__(self, idle: list[RequestId]) -> None:
        self._idle = idle
        # A signal handler may make a call in a thread that holds it.
        self._lock = threading.RLock()
        # The writes that may still be applied, oldest first.
        self._abandoned: OrderedDict[_Abandoned, None] = OrderedDict()
        self._by_key: dict[bytes, OrderedDict[_Abandoned, None]] = {}
        self._key_count = 0

    def borrow(self, keys: Sequence[bytes], *, fresh: bool = False) -> Loan | Barrier:
        """The id for a write of these keys, or a barrier that must pass first: one id supersedes only one write.

        A fresh id has a client id that no copy of this process has. It takes the place of an idle one, so that their
        number does not grow.
        """
        with self._lock:
            if self._by_key and (found := self._supersede(keys, fresh)):
                return found
        try:
            last = self._idle.pop()
        except IndexError:
            last = None
        return Loan(last.plus(1) if last and not fresh else RequestId(secrets.randbelow(2**64 - 1) + 1, 1))

    def passed(self, barrier: Barrier) -> None:
        """Takes a barrier whose partition has seen its sequence, or a later one."""
        with self._lock:
            self._forget(barrier.supersedes)

    def give_back(self, loan: Loan, keys: Sequence[bytes], *, is_in_doubt: bool, was_logged: bool) -> None:
        """Takes the id of a write that will not be sent again. `was_logged` means that its partition has seen it."""
        with self._lock:
            if (earlier := loan.supersedes) and earlier in self._abandoned:
                if not was_logged and not is_in_doubt:
                    earlier.id = loan.id
                    earlier.has_heir = False
                    return
                self._forget(earlier)
                keys = [*keys, *earlier.keys]
            # A batch that writes no key can replace nothing.
            if is_in_doubt and keys:
                self._remember(_Abandoned(loan.id, frozenset(keys)))
            else:
                self._idle.append(loan.id)

    def _supersede(self, keys: Sequence[bytes], fresh: bool) -> Loan | Barrier | None:
        earlier = None
        for key in keys:
            if not (writes := self._by_key.get(key)):
                continue
            first = next(iter(writes))
            if fresh or first.has_heir or len(writes) > 1 or earlier not in (None, first):
                # Concurrent writes of the key then share the work.
                writes.move_to_end(first)
                return Barrier(first.id.plus(1), key, first)
            earlier = first
        if not earlier:
            return None
        earlier.has_heir = True
        return Loan(earlier.id.plus(2), earlier)

    def _remember(self, write: _Abandoned) -> None:
        self._abandoned[write] = None
        self._key_count += len(write.keys)
        for key in write.keys:
            self._by_key.setdefault(key, OrderedDict())[write] = None
        while self._key_count > _ABANDONED_KEYS_MAX:
            self._forget(next(iter(self._abandoned)))

    def _forget(self, write: _Abandoned) -> None:
        """Makes the write's client id idle, unless its heir has that."""
        if write not in self._abandoned:
            return
        del self._abandoned[write]
        self._key_count -= len(write.keys)
        for key in write.keys:
            del self._by_key[key][write]
            if not self._by_key[key]:
                del self._by_key[key]
        if not write.has_heir:
            self._idle.append(write.id.plus(1))
