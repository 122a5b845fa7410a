"""The calls on records, as steps without I/O."""

import copy
import math
import os
import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from evenkeel import errors
from evenkeel._calls import Calls, Doubt, Steps, now
from evenkeel._request_ids import Barrier, Loan, RequestId
from evenkeel._streams import ChangeFeed
from evenkeel.records import (
    PRESENT,
    Check,
    Colocation,
    Cursor,
    Data,
    Delete,
    Get,
    Increment,
    Operation,
    Page,
    Put,
    Record,
    Revision,
    SetTtl,
    Touch,
    Update,
    Written,
    _TakeLock,
    to_bytes,
)
from evenkeel.v1 import pools_pb2
from evenkeel.v1 import records_pb2 as v1
from evenkeel.v2 import records_pb2 as v2
from evenkeel.v3 import records_pb2 as v3

_WRITE = "v3.Records/Write"
_WRITE_NO_RECORD = (Delete, Check, Touch, Get)
# A write that is refused for one of these reasons has reached its partition's log.
_LOGGED_REASONS = ("PRECONDITION_FAILED", "SUPERSEDED", "REQUEST_ID_REUSED")
_LOCK_ENDED = "the lock has expired or passed on; nothing was written"
# A gateway names an operation only at the start of a message. What follows may quote keys.
_OPERATION = re.compile(r"^((?:precondition of )?operation |operations\[)([1-9][0-9]*)")


def _consistency(stale: bool) -> v1.Consistency:
    return v1.CONSISTENCY_STALE if stale else v1.CONSISTENCY_LINEARIZABLE


def parse_fence(text: str | None) -> pools_pb2.Fence | None:
    """`None` stands for the fence that `evenkeel lock` has handed to this process."""
    text = os.environ.get("EVENKEEL_FENCE") if text is None else text
    if not text:
        return None
    try:
        pool, shard, token = text.split("/")
        return pools_pb2.Fence(pool=pool, shard=int(shard), token=int(token))
    except ValueError:
        raise ValueError(f"{text!r} is not a fence; write POOL/SHARD/TOKEN, or unset EVENKEEL_FENCE") from None


def _only_reads(operations: Sequence[Operation | _TakeLock]) -> bool:
    kinds = set(map(type, operations))
    return Get in kinds and kinds <= {Get, Check}


def _write_request(
    operations: Sequence[Operation | _TakeLock], fence: pools_pb2.Fence | None = None
) -> v3.WriteRequest:
    return v3.WriteRequest(operations=[one._message() for one in operations], fence=fence)


def _set_id(request: v3.WriteRequest, chosen: RequestId) -> None:
    field = request.request_id
    field.client_id = chosen.client
    field.sequence = chosen.sequence


class Batch:
    """One batch and its request id. Until `finish` it can be sent again, and still applies at most once."""

    def __init__(
        self, calls: Calls, fence: pools_pb2.Fence | None, operations: Sequence[Operation | _TakeLock]
    ) -> None:
        self._calls = calls
        self._fence = fence
        self.operations = operations
        self._takes_lock = bool(operations) and isinstance(operations[0], _TakeLock)
        self._ids = calls.request_ids()
        # Both are set when it is first sent.
        self._loan: Loan | None = None
        self._written_keys: list[bytes] = []
        self.doubt = Doubt()
        # Whether its partition has seen its id.
        self._was_logged = False

    def finish(self) -> None:
        if self._loan:
            is_in_doubt = not self._was_logged and self.doubt.since is not None
            self._ids.give_back(self._loan, self._written_keys, is_in_doubt=is_in_doubt, was_logged=self._was_logged)

    def send(self, timeout: float | None) -> Steps[list[Written]]:
        request = _write_request(self.operations, self._fence)
        while not self._loan:
            if barrier := self._borrow_id():
                deadline = now() + min(self._calls.timeout, math.inf if timeout is None else timeout)
                yield from self._pass(barrier, timeout)
                timeout = deadline - now()
        _set_id(request, self._loan.id)
        doubt = None if _only_reads(self.operations) else self.doubt
        # What a lease needs is a single call, so it waits behind no backlog.
        streamed = None if self._takes_lock else request
        call = self._calls.call(_WRITE, request, v3.WriteResponse, timeout, doubt=doubt, streamed=streamed)
        try:
            done = yield from call
        except errors.Refused as refused:
            self._was_logged = self._was_logged or refused.reason in _LOGGED_REASONS
            raise
        self._was_logged = True
        return self._results(done)

    def _borrow_id(self) -> Barrier | None:
        """Takes an id with which no abandoned write of its keys can be applied after it, unless a barrier is due."""
        self._written_keys = [to_bytes(one.key) for one in self.operations if not isinstance(one, (Get, Check))]
        # An attempt to take a lock has a new id. Processes that were restored from one snapshot have the same idle ids,
        # and even the same process id, so each would take the other's success for its own.
        found = self._ids.borrow(self._written_keys, fresh=self._takes_lock)
        if isinstance(found, Barrier):
            return found
        self._loan = found
        return None

    def _pass(self, barrier: Barrier, timeout: float | None) -> Steps[None]:
        # Whether the condition holds does not matter.
        request = _write_request([Check(barrier.key, PRESENT)])
        _set_id(request, barrier.id)
        try:
            yield from self._calls.call(_WRITE, request, v3.WriteResponse, timeout, streamed=request)
        except errors.Refused as refused:
            if refused.reason not in _LOGGED_REASONS:
                # That is no operation of this batch.
                refused.metadata.pop("operation", None)
                raise
        self._ids.passed(barrier)

    def _results(self, done: v3.WriteResponse) -> list[Written]:
        revision = Revision._of(done.revision) if done.HasField("revision") else None
        return [
            Written(
                done.partition_id,
                done.position,
                result.version,
                result.existed,
                None if isinstance(operation, _WRITE_NO_RECORD) else revision,
                result.value if result.HasField("value") else None,
                done.token or None,
                Record._of(result.record) if result.HasField("record") else None,
            )
            for operation, result in zip(self.operations, done.results, strict=True)
        ]


@dataclass(frozen=True)
class Guard:
    """A key lock, which each batch first checks."""

    key: bytes
    revision: Revision

    def protect(self, operation: Operation) -> Operation:
        """No write through a lock takes away its TTL."""
        if to_bytes(operation.key) != self.key or isinstance(operation, _WRITE_NO_RECORD):
            return operation
        if isinstance(operation, Increment | SetTtl) or (isinstance(operation, Put) and operation.ttl is not None):
            raise errors.Refused(f"{self.key!r} is the lock itself; put only a value, without a TTL", "KEY_LOCKED")
        return Update(operation.key, operation.value, operation.expect)


@dataclass(frozen=True)
class Selection:
    """What a list returns."""

    prefix: Data
    start: Data = b""
    end: Data = b""
    keys_only: bool = False
    # Whether the first page may be small, which suits a slow link.
    is_scan: bool = False


class Operations:
    def __init__(self, calls: Calls, fence: pools_pb2.Fence | None = None) -> None:
        self.calls = calls
        self.fence = fence
        self._guard: Guard | None = None
        # For each lock, whether it is held. Partitions may learn of its end later than its holder.
        self.leases: tuple[Callable[[], bool], ...] = ()

    def check_held(self) -> None:
        if self.leases and not all(is_held() for is_held in self.leases):
            raise errors.Fenced(_LOCK_ENDED, "FENCED")

    def guarded(self, guard: Guard) -> Operations:
        guarded = copy.copy(self)
        guarded._guard = guard
        return guarded

    def batch(self, operations: Iterable[Operation], timeout: float | None = None) -> Steps[list[Written]]:
        self.check_held()
        if not (guard := self._guard):
            return (yield from self._send(list(operations), timeout))
        try:
            return (
                yield from self._send([Check(guard.key, guard.revision), *map(guard.protect, operations)], timeout)
            )[1:]
        except errors.Refused as refused:
            if refused.metadata.get("operation") == "0":
                raise errors.Fenced(_LOCK_ENDED, "FENCED") from None
            if "operation" in refused.metadata:
                refused.metadata["operation"] = str(int(refused.metadata["operation"]) - 1)
            refused.args = (_OPERATION.sub(lambda found: f"{found[1]}{int(found[2]) - 1}", str(refused)),)
            raise

    def increment(self, increment: Increment, timeout: float | None = None) -> Steps[int]:
        [written] = yield from self.batch([increment], timeout)
        assert written.value is not None
        return written.value

    def get(self, key: Data, stale: bool, timeout: float | None = None) -> Steps[Record | None]:
        request = v1.GetRequest(key=to_bytes(key), consistency=_consistency(stale))
        found = yield from self._read(
            lambda: self.calls.call("v2.Records/Get", request, v2.GetResponse, timeout, streamed=request),
            lambda found: {found.partition_id},
        )
        return Record._of(found.record) if found.HasField("record") else None

    def page(self, what: Selection, size: int = 1000, token: bytes = b"", stale: bool = False) -> Steps[Page]:
        request = v3.ListRequest(
            prefix=to_bytes(what.prefix),
            start=to_bytes(what.start),
            end=to_bytes(what.end),
            keys_only=what.keys_only,
            page_size=size,
            page_token=token,
            consistency=_consistency(stale),
        )
        found = yield from self._read(
            lambda: self.calls.page(request, "start" if what.is_scan and not token else "continue"),
            lambda found: {at.partition_id for at in found.positions} | {one.partition_id for one in found.records},
        )
        cursor = Cursor._of(found.cluster_uuid, found.positions) if found.positions else None
        return Page([Record._of(record) for record in found.records], found.next_page_token, cursor)

    def watch(self, prefix: Data, after: Cursor | None) -> Steps[ChangeFeed]:
        return self._feed(prefix, after or (yield from self.page(Selection(prefix, is_scan=True), size=1)).cursor)

    def copy(self, prefix: Data) -> Steps[tuple[dict[bytes, Record], ChangeFeed]]:
        """All records with a prefix, and their changes since."""
        page = yield from self.page(Selection(prefix, is_scan=True))
        feed = self._feed(prefix, page.cursor)
        records = {record.key: record for record in page.records}
        while page.next_token:
            page = yield from self.page(Selection(prefix), token=page.next_token)
            records.update((record.key, record) for record in page.records)
        return records, feed

    def colocate(self, prefix: str, segments: int) -> Steps[None]:
        rule = v2.Colocation(prefix=prefix, segments=segments)
        timeout = self.calls.timeout
        yield from self.calls.retry("v2.Records/Colocate", rule.SerializeToString(), timeout, timeout / 2, Doubt())

    def colocations(self) -> Steps[list[Colocation]]:
        found = yield from self.calls.call("v2.Records/Describe", v2.DescribeRequest(), v2.Keyspace)
        return [Colocation(rule.prefix, rule.segments) for rule in found.colocations]

    def _send(self, operations: Sequence[Operation], timeout: float | None) -> Steps[list[Written]]:
        batch = Batch(self.calls, self.fence, operations)
        try:
            if _only_reads(operations):
                return (yield from self._read(lambda: batch.send(timeout), lambda found: {found[0].partition}))
            return (yield from batch.send(timeout))
        finally:
            batch.finish()

    def _read[T](self, read: Callable[[], Steps[T]], partitions_of: Callable[[T], set[int]]) -> Steps[T]:
        return read()

    def _feed(self, prefix: Data, cursor: Cursor | None) -> ChangeFeed:
        if cursor is None:
            raise errors.EvenkeelError("the list has no positions to watch from")
        return ChangeFeed(self.calls, cursor, prefix=to_bytes(prefix))


class OwnerOperations(Operations):
    """A read counts only if the fence was raised before it, wherever its response says that it has read."""

    def __init__(self, calls: Calls, fence: pools_pb2.Fence) -> None:
        super().__init__(calls, fence)
        self._raised: set[int] = set()
        self._has_raised_all = False

    def raise_fence(self, partitions: Sequence[int] = (), timeout: float | None = None) -> Steps[None]:
        request = pools_pb2.RaiseFenceRequest(fence=self.fence, partition_ids=partitions)
        raised = yield from self.calls.call("v1.Pools/RaiseFence", request, pools_pb2.RaiseFenceResponse, timeout)
        self._raised.update(raised.partition_ids)
        self._has_raised_all = self._has_raised_all or not partitions

    def page(self, what: Selection, size: int = 1000, token: bytes = b"", stale: bool = False) -> Steps[Page]:
        # A page need not name the partitions in which it found nothing.
        if not self._has_raised_all:
            yield from self.raise_fence()
        return (yield from super().page(what, size, token, stale))

    def _read[T](self, read: Callable[[], Steps[T]], partitions_of: Callable[[T], set[int]]) -> Steps[T]:
        raised = set(self._raised)
        found = yield from read()
        if not (missing := partitions_of(found) - raised):
            return found
        yield from self.raise_fence(sorted(missing))
        return (yield from read())
