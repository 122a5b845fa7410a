"""What watches remember, and when they resume. No I/O."""

from abc import ABC, abstractmethod
from collections import deque
from typing import Generic

import grpc
from google.protobuf.message import Message

from evenkeel import errors
from evenkeel._calls import Attempt, Calls, T, backoff, now
from evenkeel._status import Status
from evenkeel.pools import Pool
from evenkeel.records import Change, Cursor, Record
from evenkeel.v1 import pools_pb2
from evenkeel.v1 import records_pb2 as v1
from evenkeel.v2 import records_pb2 as v2

ENDED = Status(grpc.StatusCode.UNAVAILABLE, "the gateway ended the stream")
# A watch that cannot be resumed for this many seconds ends with an error.
_RESUME_TIMEOUT = 60


class Feed(ABC, Generic[T]):
    """`timeout` bounds a stream that is opened only for its first item."""

    def __init__(self, calls: Calls, method: str, timeout: float | None = None) -> None:
        self._calls, self._method, self._timeout = calls, method, timeout
        self.pending: deque[T] = deque()
        self._failures, self._broken_at = 0, now()

    def open(self) -> Attempt:
        timeout = self._timeout and self._timeout / 2
        self._attempt = self._calls.attempt(
            self._calls.preferred, self._method, self._request().SerializeToString(), timeout
        )
        return self._attempt

    def received(self, encoded: bytes) -> None:
        self._failures = 0
        self._decode(encoded)

    def take(self) -> T:
        return self.pending.popleft()

    def broke(self, status: Status) -> float:
        """Returns how long to wait before the next `open`, or raises."""
        if self._calls.falls_back(self._attempt, status):
            return 0
        if not status.may_pass:
            raise status.refusal()
        if not self._failures and not self._timeout:
            self._broken_at = now()
        timeout = self._timeout or _RESUME_TIMEOUT
        if now() >= self._broken_at + timeout:
            self._failures = 0
            raise errors.Unavailable(f"the watch could not resume for {timeout:g} s: {status.message}")
        self._calls.failed(self._attempt.gateway)
        self._failures += 1
        return max(backoff(self._failures - 1), status.retry_after or 0)

    @abstractmethod
    def _request(self) -> Message: ...

    @abstractmethod
    def _decode(self, encoded: bytes) -> None: ...


class PoolFeed(Feed[Pool]):
    def __init__(self, calls: Calls, pool: str, timeout: float | None = None) -> None:
        super().__init__(calls, "v1.Pools/WatchPool", timeout)
        self._pool = pool

    def _request(self) -> Message:
        return pools_pb2.WatchPoolRequest(pool=self._pool)

    def _decode(self, encoded: bytes) -> None:
        self.pending.append(Pool._of(pools_pb2.Pool.FromString(encoded)))


class ChangeFeed(Feed[Change]):
    def __init__(self, calls: Calls, prefix: bytes, start: Cursor, partitions: tuple[int, ...] = ()) -> None:
        super().__init__(calls, "v2.Records/Watch")
        self._prefix, self._partitions = prefix, partitions
        self._cluster, self._positions, self._inside = start.cluster, dict(start.positions), dict(start.inside)
        # The position of the response whose events are pending.
        self._end = 0

    @property
    def cursor(self) -> Cursor:
        return Cursor(self._cluster, dict(self._positions), dict(self._inside))

    def take(self) -> Change:
        change = self.pending.popleft()
        partition, position = change.record.partition, change.record.position
        if self.pending and self.pending[0].record.position == position:
            self._reach(partition, position - 1)
            self._inside[partition] = self._inside.get(partition, 0) + 1
        else:
            self._reach(partition, position if self.pending else self._end)
        return change

    def take_all(self) -> list[Change]:
        return [self.take() for _ in range(len(self.pending))]

    def _reach(self, partition: int, position: int) -> None:
        if self._positions.get(partition) != position:
            self._positions[partition] = position
            self._inside.pop(partition, None)

    def _request(self) -> Message:
        after = [v1.PartitionPosition(partition_id=id, position=at) for id, at in self._positions.items()]
        return v1.WatchRequest(
            prefix=self._prefix, partition_ids=self._partitions, after=after, cluster_uuid=self._cluster
        )

    def _decode(self, encoded: bytes) -> None:
        response = v2.WatchResponse.FromString(encoded)
        self._cluster, self._end = response.cluster_uuid or self._cluster, response.position
        partition = response.partition_id
        for index, event in enumerate(response.events):
            if index >= self._inside.get(partition, 0) or event.record.position > self._positions[partition] + 1:
                self.pending.append(
                    Change(Record._of(event.record), event.kind == v1.WatchEvent.KIND_DELETE, event.expired)
                )
        if not self.pending:
            self._reach(partition, response.position)
