"""The calls on records, as steps without I/O."""

import os
from collections.abc import Iterable

from evenkeel import errors
from evenkeel._calls import Calls, Steps
from evenkeel._request_ids import next_request_id
from evenkeel._streams import ChangeFeed
from evenkeel.records import (
    Check,
    Colocation,
    Cursor,
    Data,
    Delete,
    Increment,
    Operation,
    Page,
    Put,
    Record,
    Revision,
    Written,
    to_bytes,
)
from evenkeel.v1 import pools_pb2
from evenkeel.v1 import records_pb2 as v1
from evenkeel.v2 import records_pb2 as v2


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


class Operations:
    def __init__(self, calls: Calls, fence: pools_pb2.Fence | None = None) -> None:
        self.calls, self.fence = calls, fence

    def batch(self, operations: Iterable[Operation], timeout: float | None = None) -> Steps[list[Written]]:
        operations = list(operations)
        with next_request_id() as request_id:
            request = v2.WriteRequest(operations=[one._message() for one in operations], request_id=request_id)
            # Gateways of release 0.3.0 take these, and `evenkeel.v2` encodes them alike.
            if not all(isinstance(one, Delete) or (isinstance(one, Put) and one.ttl is None) for one in operations):
                request.MergeFrom(v2.WriteRequest(fence=self.fence))
                call = self.calls.call("v2.Records/Write", request, v2.WriteResponse, timeout, writes=True)
            elif self.fence:
                plain = v1.BatchRequest.FromString(request.SerializeToString()).operations
                fenced = pools_pb2.FencedWrite(fence=self.fence, operations=plain, request_id=request_id)
                call = self.calls.call("v1.Pools/Write", fenced, v2.WriteResponse, timeout, writes=True)
            else:
                call = self.calls.call("v1.Records/Batch", request, v2.WriteResponse, timeout, writes=True)
            done = yield from call
        revision = Revision._of(done.revision) if done.HasField("revision") else None
        return [
            Written(
                done.partition_id,
                done.position,
                result.version,
                result.existed,
                revision if isinstance(operation, Put | Increment) else None,
                result.value if result.HasField("value") else None,
                done.token or None,
            )
            for operation, result in zip(operations, done.results, strict=True)
        ]

    def increment(self, increment: Increment) -> Steps[int]:
        [written] = yield from self.batch([increment])
        assert written.value is not None
        return written.value

    def get(self, key: Data, stale: bool) -> Steps[Record | None]:
        found = yield from self._get(v1.GetRequest(key=to_bytes(key), consistency=_consistency(stale)))
        return Record._of(found.record) if found.HasField("record") else None

    def page(self, prefix: Data, size: int = 1000, token: bytes = b"", stale: bool = False) -> Steps[Page]:
        request = v1.ListRequest(
            prefix=to_bytes(prefix), page_size=size, page_token=token, consistency=_consistency(stale)
        )
        found = yield from self.calls.call("v2.Records/List", request, v2.ListResponse)
        cursor = Cursor._of(found.cluster_uuid, found.positions) if found.positions else None
        return Page([Record._of(record) for record in found.records], found.next_page_token, cursor)

    def watch(self, prefix: Data, after: Cursor | None) -> Steps[ChangeFeed]:
        return self._feed(prefix, after or (yield from self.page(prefix, size=1)).cursor)

    def copy(self, prefix: Data) -> Steps[tuple[dict[bytes, Record], ChangeFeed]]:
        """All records with a prefix, and their changes since."""
        page = yield from self.page(prefix)
        feed, records = self._feed(prefix, page.cursor), {record.key: record for record in page.records}
        while page.next_token:
            page = yield from self.page(prefix, token=page.next_token)
            records.update((record.key, record) for record in page.records)
        return records, feed

    def while_present(self, key: Data, timeout: float) -> Steps[ChangeFeed | None]:
        """A feed that has the record's next change, if there is a record."""
        found = yield from self.calls.call(
            "v2.Records/Get", v1.GetRequest(key=to_bytes(key)), v2.GetResponse, timeout / 2
        )
        request = v1.ListRequest(prefix=to_bytes(key), page_size=1, partition_id=found.partition_id)
        page = yield from self.calls.call("v2.Records/List", request, v2.ListResponse, timeout / 2)
        feed = ChangeFeed(
            self.calls, request.prefix, Cursor._of(page.cluster_uuid, page.positions), (found.partition_id,)
        )
        return feed if any(record.key == request.prefix for record in page.records) else None

    def colocate(self, prefix: str, segments: int) -> Steps[None]:
        rule, timeout = v2.Colocation(prefix=prefix, segments=segments), self.calls.timeout
        yield from self.calls.timed("v2.Records/Colocate", rule, v2.Keyspace, timeout, timeout / 2, writes=True)

    def colocations(self) -> Steps[list[Colocation]]:
        found = yield from self.calls.call("v2.Records/Describe", v2.DescribeRequest(), v2.Keyspace)
        return [Colocation(rule.prefix, rule.segments) for rule in found.colocations]

    def _get(self, request: v1.GetRequest) -> Steps[v2.GetResponse]:
        return self.calls.call("v2.Records/Get", request, v2.GetResponse)

    def _feed(self, prefix: Data, cursor: Cursor | None) -> ChangeFeed:
        if cursor is None:
            raise errors.EvenkeelError("the list has no positions to watch from; upgrade every broker and gateway")
        return ChangeFeed(self.calls, to_bytes(prefix), cursor)


class OwnerOperations(Operations):
    """Raises the fence in a partition before it reads there."""

    def __init__(self, calls: Calls, fence: pools_pb2.Fence) -> None:
        super().__init__(calls, fence)
        self._raised: set[int] = set()
        self._raised_everywhere = False

    def raise_fence(self, partitions: Iterable[int] = (), timeout: float | None = None) -> Steps[None]:
        request = pools_pb2.RaiseFenceRequest(fence=self.fence, partition_ids=partitions)
        raised = yield from self.calls.call("v1.Pools/RaiseFence", request, pools_pb2.RaiseFenceResponse, timeout)
        self._raised.update(raised.partition_ids)
        self._raised_everywhere = len(self._raised) == raised.partitions_count

    def page(self, prefix: Data, size: int = 1000, token: bytes = b"", stale: bool = False) -> Steps[Page]:
        if not self._raised_everywhere:
            yield from self.raise_fence()
        return (yield from super().page(prefix, size, token, stale))

    def _get(self, request: v1.GetRequest) -> Steps[v2.GetResponse]:
        # Only the response says which partition has the key.
        raised = set(self._raised)
        found = yield from super()._get(request)
        if found.partition_id in raised:
            return found
        yield from self.raise_fence([found.partition_id])
        return (yield from super()._get(request))


class GuardedOperations(Operations):
    """Each write first checks that a key lock is still held."""

    def __init__(self, calls: Calls, check: Check) -> None:
        super().__init__(calls)
        self._check = check

    def batch(self, operations: Iterable[Operation], timeout: float | None = None) -> Steps[list[Written]]:
        try:
            return (yield from super().batch([self._check, *operations], timeout))[1:]
        except errors.Refused as refused:
            if refused.metadata.get("operation") == "0":
                raise errors.Fenced("the lock has expired or passed on; nothing was written", "FENCED") from None
            if "operation" in refused.metadata:
                refused.metadata["operation"] = str(int(refused.metadata["operation"]) - 1)
            raise
