"""Records that vanish when their process dies, and locks made of one."""

import threading
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass

from typing_extensions import Self

from evenkeel import errors
from evenkeel._calls import Steps, Wait, backoff, now
from evenkeel._gateways import Gateways
from evenkeel._operations import GuardedOperations, Operations
from evenkeel._process import Home, Lost, need_threads, spawn
from evenkeel._store import Store
from evenkeel.records import ABSENT, ANY, Check, Condition, Data, Delete, Put, Revision, Touch, Written, to_bytes
from evenkeel.watch import Watch

_RECORDS_MAX = 10_000
_BATCH_MAX = 500
# A waiter tries again after this long, even if its watch has seen nothing.
_RETRY_SECONDS = 10


@dataclass
class _Held:
    key: bytes
    partition: int
    revision: Revision
    # When the last successful write or touch was sent.
    renewed: float


class Session:
    """Keeps its records alive from a thread, and deletes them when it is closed.

    `lost` is set for good once one of them may have expired, or somebody else has changed it.
    """

    def __init__(self, gateways: Gateways, operations: Operations, ttl: float) -> None:
        if not 1 <= ttl <= 365 * 86400:
            raise errors.InvalidArgument(f"ttl={ttl}: give 1 second to 365 days", "BAD_TTL")
        need_threads("session")
        self._gateways, self._operations, self._ttl = gateways, operations, ttl
        self._home, self.lost = Home("session"), Lost()
        self._held: dict[bytes, _Held] = {}
        # A touch of these may fail, since their revision is about to change.
        self._writing: list[bytes] = []
        spawn("session", self._keep_alive)

    def put(self, key: Data, value: Data, *, expect: Condition = ANY) -> Written:
        return self._gateways.run(self._put(key, value, expect))

    def delete(self, key: Data) -> None:
        """Deletes one of the session's records."""
        self._gateways.run(self._delete(key))

    def close(self) -> None:
        """What cannot be deleted now expires."""
        self._gateways.run(self._close())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _put(self, key: Data, value: Data, expect: Condition, timeout: float | None = None) -> Steps[Written]:
        self._home.check()
        key, sent = to_bytes(key), now()
        if self._left() <= 0:
            raise errors.Fenced("the session is lost or closed; open another", "FENCED")
        if len(self._held) >= _RECORDS_MAX and key not in self._held:
            raise errors.InvalidArgument(f"a session has at most {_RECORDS_MAX} records; open another")
        self._writing.append(key)
        try:
            [written] = yield from self._operations.batch([Put(key, value, expect, self._ttl)], timeout)
            assert written.revision is not None
            if key not in self._held or self._held[key].revision.position < written.position:
                self._held[key] = _Held(key, written.partition, written.revision, sent)
        finally:
            self._writing.remove(key)
        return written

    def _delete(self, key: Data) -> Steps[None]:
        self._home.check()
        if held := self._held.pop(to_bytes(key), None):
            yield from self._each([held], Delete, None)

    def _close(self) -> Steps[None]:
        if self._home.is_here:
            self.lost.set()
            with suppress(errors.EvenkeelError):
                for batch in self._batches():
                    yield from self._each(batch, Delete, self._ttl)
            self._held.clear()

    def _left(self) -> float:
        """Seconds until a record may expire."""
        left = min((held.renewed for held in list(self._held.values())), default=now()) + self._ttl - now()
        if left <= 0 and not self.lost.is_set():
            self.lost.set()
        return 0 if self.lost.is_set() else left

    def _batches(self) -> Iterator[list[_Held]]:
        partitions = defaultdict(list)
        for held in list(self._held.values()):
            partitions[held.partition].append(held)
        for some in partitions.values():
            yield from (some[at : at + _BATCH_MAX] for at in range(0, len(some), _BATCH_MAX))

    def _each(self, batch: list[_Held], kind: type[Touch] | type[Delete], timeout: float | None) -> Steps[None]:
        """Leaves out the records that have changed."""
        while batch:
            try:
                yield from self._operations.batch([kind(held.key, held.revision) for held in batch], timeout)
                return
            except errors.PreconditionFailed as failed:
                changed = batch.pop(int(failed.metadata["operation"]))
                if changed.key not in self._writing and self._held.get(changed.key) is changed:
                    self.lost.set()

    def _keep_alive(self) -> None:
        while not self.lost.wait(max(self._left() - self._ttl * 2 / 3, backoff(1))):
            for batch in self._batches():
                sent, left = now(), self._left()
                if left <= 0:
                    return
                try:
                    self._gateways.run(self._each(batch, Touch, left))
                except (errors.Unavailable, errors.OutcomeUnknown, errors.Overloaded):
                    break
                except errors.EvenkeelError:
                    self.lost.set()
                for held in batch:
                    held.renewed = sent


class KeyLock(Store):
    """A lock that is a record. Its writes, to keys of that record's partition, raise `Fenced` once it has gone."""

    def __init__(self, session: Session, key: Data, written: Written) -> None:
        assert written.revision is not None and written.token is not None
        super().__init__(session._gateways, GuardedOperations(session._gateways.calls, Check(key, written.revision)))
        self._session, self.lost, self.token = session, session.lost, written.token

    @property
    def is_held(self) -> bool:
        return self._session._left() > 0

    def release(self) -> None:
        self._session.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()


def acquire(session: Session, key: Data, holder: str, wait: Wait) -> KeyLock:
    """Gives up once the session is lost."""
    gateways = session._gateways
    try:
        while True:
            with suppress(errors.PreconditionFailed):
                lock = KeyLock(session, key, gateways.run(session._put(key, holder, ABSENT, wait.for_call())))
                if not lock.is_held:
                    raise errors.Unavailable("the lock ran out as it was acquired; try again, or raise its ttl")
                return lock
            if wait.left() == 0:
                raise wait.timed_out(key)
            if feed := gateways.run(session._operations.while_present(key, wait.for_call())):
                _await_delete(Watch(gateways, feed), to_bytes(key), wait.left())
    except BaseException:
        session.close()
        raise


def _await_delete(watch: Watch, key: bytes, seconds: float | None) -> None:
    timer = threading.Timer(_RETRY_SECONDS if seconds is None else min(seconds, _RETRY_SECONDS), watch.close)
    timer.daemon = True
    timer.start()
    with watch, suppress(errors.PositionNotAvailable):
        any(change.deleted and change.record.key == key for change in watch)
    timer.cancel()
