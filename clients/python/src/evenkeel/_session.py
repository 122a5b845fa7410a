"""Records that vanish when their process dies."""

import logging
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from evenkeel import _renewal, errors
from evenkeel._calls import LEASE_POLL_SECONDS, Steps, backoff, now
from evenkeel._gateways import Gateways
from evenkeel._handle import Handle
from evenkeel._home import Home, Lost
from evenkeel._operations import Batch, Operations
from evenkeel._renewal import Action, Held
from evenkeel._store import Reader
from evenkeel._threads import in_parallel, need_threads, spawn
from evenkeel.records import ANY, Condition, Data, Delete, Put, Touch, Written, _TakeLock, to_bytes

_log = logging.getLogger("evenkeel")
_RECORDS_MAX = 10_000


class Session(Reader, Handle):
    """Keeps its records alive from a thread, and deletes them when it is closed.

    `lost` is set for good once one of them may have expired, or somebody else has changed it. A put or delete that is
    cancelled after it was sent, or whose outcome is unknown, is completed in the background.
    """

    _may_wait = True

    def __init__(self, gateways: Gateways, operations: Operations, ttl: float) -> None:
        if not 1 <= ttl <= 365 * 86400:
            raise errors.InvalidArgument(f"ttl={ttl}: give 1 second to 365 days", "BAD_TTL")
        need_threads("session")
        super().__init__(gateways, operations)
        self._ttl = ttl
        self._home = Home("session")
        self.lost = Lost(lambda: self._end() <= now())
        self._over = Lost()
        # Guards the fields below, and is notified when a thread that waits for them has something to do.
        self._changed = threading.Condition()
        self._held: dict[bytes, Held] = {}
        # The keys of puts that have no outcome yet. Their revision may have changed.
        self._writing: dict[Batch, bytes] = {}
        # Those among them that their callers have abandoned.
        self._in_doubt: dict[bytes, set[Batch]] = {}
        self._is_closed = False
        gateways.holdings.add(self)
        self.lost.listen(self._wake)
        spawn("session", self._run)

    def put(self, key: Data, value: Data, *, expect: Condition = ANY) -> Written:
        return self._gateways.run(self._put(Put(key, value, expect, self._ttl)))

    def delete(self, key: Data) -> None:
        """Deletes one of the session's records."""
        self._gateways.run(self._delete(key))

    def close(self) -> None:
        """What cannot be deleted within the client's timeout is deleted once the cluster answers."""
        self._begin_close()
        self._over.wait(self._gateways.calls.timeout)

    def _wake(self) -> None:
        if self._home.is_here:
            with self._changed:
                self._changed.notify_all()

    def _left(self) -> float:
        """Seconds until a record may expire."""
        if self.lost.is_set():
            return 0
        if (left := self._end() - now()) <= 0:
            self.lost.set()
        return max(left, 0)

    def _end(self) -> float:
        with self._changed:
            # A closed session has no records left to tell, and may have closed while this thread waited.
            if self._is_closed:
                return 0
            return min((held.renewed for held in self._held.values()), default=now()) + self._ttl

    def _put(self, operation: Put | _TakeLock, timeout: float | None = None) -> Steps[Written]:
        key = to_bytes(operation.key)
        yield from self._await_settled(key)
        self._operations.check_held()
        with self._changed:
            if self._left() <= 0:
                raise errors.Fenced("the session is lost or closed; open another", "FENCED")
            if key not in self._held and len(self._held) + len(self._writing) >= _RECORDS_MAX:
                raise errors.InvalidArgument(f"a session has at most {_RECORDS_MAX} records; open another")
            put = Batch(self._operations.calls, self._operations.fence, [operation])
            self._writing[put] = key
        allowed = self._gateways.calls.timeout
        try:
            written, renewed = yield from self._send(put, key, allowed if timeout is None else min(timeout, allowed))
        except BaseException:
            if put.doubt.since is None:
                self._end_put(put, None)
            else:
                with self._changed:
                    self._in_doubt.setdefault(key, set()).add(put)
                spawn("session", self._settle, put, key)
            raise
        is_late = put.doubt.since is not None and self._is_due(put.doubt.since)
        self._end_put(put, written, renewed)
        if is_late and self._left() <= 0:
            raise errors.OutcomeUnknown(f"the put of {key!r} was applied, but the session has ended; open another")
        return written

    def _is_due(self, renewed: float) -> bool:
        """Whether a record needs a renewal that was written or renewed then."""
        return now() >= renewed + self._ttl / 3

    def _send(self, put: Batch, key: bytes, timeout: float) -> Steps[tuple[Written, float]]:
        """Also returns the time from which the record is certain to live for a TTL.

        Any attempt in doubt may have written it, so after a slow put only a renewal can tell that it has time left.
        """
        deadline = now() + timeout
        [written] = yield from put.send(timeout)
        since, sent = put.doubt.since, now()
        assert written.revision is not None and since is not None
        if self._is_due(since) and not self.lost.is_set():
            # If it fails, the time of the put stands.
            with suppress(errors.EvenkeelError):
                record = Held(key, written.revision, since)
                if not (yield from _renewal.in_one_call(self._operations, Touch, [record], deadline - sent)):
                    return written, sent
        return written, since

    def _await_settled(self, key: bytes) -> Steps[None]:
        """Otherwise an abandoned put could overtake the next write of its key."""
        self._home.check()
        deadline = now() + self._gateways.calls.timeout
        while key in self._in_doubt and not self.lost.is_set():
            if now() >= deadline:
                raise errors.Unavailable(f"an earlier put of {key!r} has no outcome yet; try again")
            yield backoff(1)

    def _settle(self, put: Batch, key: bytes) -> None:
        """Repeats a put until it has an outcome.

        An attempt at a lock replaces no record, so it is repeated like a release. Any other put could replace a newer
        record, and is given up within a TTL of the session's end.
        """
        written, renewed = None, 0.0

        def send() -> None:
            nonlocal written, renewed
            written, renewed = self._gateways.run(self._send(put, key, self._gateways.calls.timeout))

        if isinstance(put.operations[0], _TakeLock):
            self._gateways.holdings.persist(send)
        else:
            until = now() + self._ttl
            while self._home.is_here and not self._gateways._closed and (not self.lost.is_set() or now() < until):
                with suppress(errors.EvenkeelError):
                    send()
                if written or put.doubt.since is None:
                    break
                time.sleep(backoff(6))
        self._end_put(put, written, renewed)

    def _end_put(self, put: Batch, written: Written | None, sent: float = 0) -> None:
        with self._changed:
            key = self._writing.pop(put)
            if not self._in_doubt.get(key, set()) - {put}:
                self._in_doubt.pop(key, None)
            else:
                self._in_doubt[key].discard(put)
            known = self._held.get(key)
            if written and not (known and known.revision.position >= written.position):
                assert written.revision is not None
                # The earlier revision was still there when it was last renewed.
                self._held[key] = Held(key, written.revision, max(sent, known.renewed if known else 0))
            if self._is_closed or (sent and now() > sent + self._ttl / 10):
                self._changed.notify_all()
        put.finish()

    def _delete(self, key: Data) -> Steps[None]:
        key = to_bytes(key)
        yield from self._await_settled(key)
        with self._changed:
            held = self._held.pop(key, None)
        if held:
            try:
                yield from _renewal.in_one_call(self._operations, Delete, [held], self._gateways.calls.timeout)
            except (GeneratorExit, *errors._PASSING):
                self._gateways.holdings.in_background("session", partial(self._release, [held]))
                raise

    def _run(self) -> None:
        try:
            self._keep_alive()
            self._await_expiry()
        finally:
            if self._home.is_here:
                self._begin_close()
                self._clean_up()

    def _keep_alive(self) -> None:
        attempts = 0
        while left := self._left():
            with self._changed:
                records = list(self._held.values())
                due = min((held.renewed for held in records), default=now()) + self._ttl / 3
                if now() < due:
                    attempts = 0
                    if not self.lost.is_set():
                        self._changed.wait(min(due - now(), left, LEASE_POLL_SECONDS))
                    continue
            self._renew(records, left)
            # Records stay due after a failure, and while they are being rewritten.
            attempts += 1
            self.lost.wait(min(backoff(attempts), self._left() / 4))

    def _await_expiry(self) -> None:
        """The holder of a lost session may still be stopping, so its records stay for as long as they were certain to."""
        if not self._home.is_here:
            return
        with self._changed:
            expiry = max((held.renewed + self._ttl for held in self._held.values()), default=0)
            while not self._is_closed and (left := expiry - now()) > 0:
                self._changed.wait(min(left, LEASE_POLL_SECONDS))

    def _renew(self, records: list[Held], timeout: float) -> None:
        """If it is slow, the next does not wait for it (a hedged request). A proxy may have sent it to a dead gateway."""
        has_ended = False

        def renew() -> None:
            nonlocal has_ended
            self._apply(Touch, records, timeout, self._renewed)
            has_ended = True
            self._wake()

        try:
            spawn("session", renew)
        except RuntimeError:
            # The process can start no thread, as while it exits.
            renew()
        until = now() + self._ttl / 6
        with self._changed:
            while not has_ended and not self.lost.is_set() and (wait := until - now()) > 0:
                self._changed.wait(min(wait, LEASE_POLL_SECONDS))

    def _renewed(self, records: list[Held], changed: list[Held], sent: float) -> None:
        with self._changed:
            for held in set(records) - set(changed):
                held.renewed = max(held.renewed, sent)
            writing = set(self._writing.values())
            if any(held.key not in writing and self._held.get(held.key) is held for held in changed):
                self.lost.set()

    def _apply(
        self,
        action: Action,
        records: list[Held],
        timeout: float,
        done: Callable[[list[Held], list[Held], float], object],
    ) -> list[errors.EvenkeelError]:
        """Reports each part that has succeeded to `done`, and returns the errors of the others."""
        if not self._home.is_here:
            # A greenlet lives on in a forked child.
            return []
        deadline = now() + timeout
        failures: list[errors.EvenkeelError] = []

        def send(part: list[Held]) -> None:
            sent = now()
            try:
                changed = self._gateways.run(_renewal.in_one_call(self._operations, action, part, deadline - sent))
                done(part, changed, sent)
            except errors.EvenkeelError as error:
                failures.append(error)

        in_parallel("session", send, _renewal.messages(records))
        if any(isinstance(failure, errors.Fenced) for failure in failures):
            self.lost.set()
        if failures:
            _log.warning("cannot %s a session's records: %s", "renew" if action is Touch else "delete", failures[0])
        return failures

    def _begin_close(self) -> None:
        if self._home.is_here:
            with self._changed:
                self._is_closed = True
                self._changed.notify_all()
            self.lost.set()

    def _clean_up(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._held or not self._writing)
                records = list(self._held.values())
                self._held = {}
            if not records:
                return self._over.set()
            self._release(records)

    def _release(self, records: list[Held]) -> None:
        def delete() -> None:
            for failure in self._apply(Delete, records, self._gateways.calls.timeout, lambda *_: None):
                if isinstance(failure, errors._PASSING):
                    raise failure

        self._gateways.holdings.persist(delete)
