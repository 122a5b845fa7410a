"""Records that vanish when their process dies."""

import logging
import threading
import time
from collections.abc import Callable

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
    cancelled, or whose outcome is unknown, is completed in the background.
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
        spawn("session", self._keep_alive)

    def put(self, key: Data, value: Data, *, expect: Condition = ANY) -> Written:
        return self._gateways.run(self._put(Put(key, value, expect, self._ttl)))

    def delete(self, key: Data) -> None:
        """Deletes one of the session's records."""
        self._gateways.run(self._delete(key))

    def close(self) -> None:
        """What cannot be deleted within the client's timeout is deleted later, or expires."""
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
            times = [held.renewed for held in self._held.values()]
            times += [since for some in self._in_doubt.values() for put in some if (since := put.doubt.since)]
        return min(times, default=now()) + self._ttl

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
        try:
            [written] = yield from put.send(timeout)
        except BaseException:
            if put.doubt.since is None:
                self._end_put(put, None)
            else:
                with self._changed:
                    self._in_doubt.setdefault(key, set()).add(put)
                spawn("session", self._settle, put)
            raise
        self._end_put(put, written)
        return written

    def _await_settled(self, key: bytes) -> Steps[None]:
        """Otherwise an abandoned put could overtake the next write of its key."""
        self._home.check()
        deadline = now() + self._gateways.calls.timeout
        while key in self._in_doubt and not self.lost.is_set():
            if now() >= deadline:
                raise errors.Unavailable(f"an earlier put of {key!r} has no outcome yet; try again")
            yield backoff(1)

    def _settle(self, put: Batch) -> None:
        """Repeats a put until it has an outcome, or its record would have expired."""
        written = None
        failures = 0
        while written is None and put.doubt.since and (left := put.doubt.since + self._ttl - now()) > 0:
            try:
                self._home.check()
                [written] = self._gateways.run(put.send(left))
            except errors.EvenkeelError as error:
                if self._gateways._closed or not isinstance(error, errors._PASSING):
                    break
                failures += 1
                time.sleep(backoff(failures))
        if written is None and put.doubt.since:
            self.lost.set()
        self._end_put(put, written)

    def _end_put(self, put: Batch, written: Written | None) -> None:
        with self._changed:
            key = self._writing.pop(put)
            sent = put.doubt.since
            if not self._in_doubt.get(key, set()) - {put}:
                self._in_doubt.pop(key, None)
            else:
                self._in_doubt[key].discard(put)
            known = self._held.get(key)
            if written and not (known and known.revision.position >= written.position):
                assert written.revision is not None and sent is not None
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
                spawn("session", self._release, [held])
                raise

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

    def _renew(self, records: list[Held], timeout: float) -> None:
        """If it is slow, the next does not wait for it (a hedged request). A proxy may have sent it to a dead gateway."""
        try:
            renewal = spawn("session", self._apply, Touch, records, timeout, self._renewed)
        except RuntimeError:
            # The process can start no thread, as while it exits.
            self._apply(Touch, records, timeout, self._renewed)
        else:
            until = now() + self._ttl / 6
            while renewal.is_alive() and not self.lost.is_set() and (wait := until - now()) > 0:
                renewal.join(min(wait, LEASE_POLL_SECONDS))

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
    ) -> bool:
        """Reports each part that has succeeded to `done`. Returns whether another attempt could do more."""
        if not self._home.is_here:
            # A greenlet lives on in a forked child.
            return False
        deadline = now() + timeout
        failures = []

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
        return any(isinstance(failure, errors._PASSING) for failure in failures)

    def _begin_close(self) -> None:
        if self._home.is_here:
            with self._changed:
                was_closed = self._is_closed
                self._is_closed = True
            self.lost.set()
            if not was_closed:
                spawn("session", self._clean_up)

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
        """Tries for as long as they would live."""
        deadline = now() + self._ttl
        failures = 0
        while self._apply(Delete, records, deadline - now(), lambda *_: None):
            failures += 1
            if self._gateways._closed or now() + (pause := backoff(failures)) >= deadline:
                return
            time.sleep(pause)
