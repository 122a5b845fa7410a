"""What watches remember, and when they resume. No I/O."""

import logging
import math
from abc import ABC, abstractmethod
from collections import deque

import grpc
from google.protobuf.message import Message

from evenkeel import _tls_problem, errors
from evenkeel._calls import Attempt, Calls, Purpose, backoff, now
from evenkeel._status import CLOSED, SILENT, Status
from evenkeel.pools import Pool
from evenkeel.records import Change, Cursor, Leader, Record
from evenkeel.v1 import pools_pb2
from evenkeel.v1 import records_pb2 as v1
from evenkeel.v2 import records_pb2 as v2
from evenkeel.v3 import elections_pb2
from evenkeel.v3 import records_pb2 as v3

_log = logging.getLogger("evenkeel")

ENDED = Status(grpc.StatusCode.UNAVAILABLE, "the gateway ended the stream")
# A gateway sends something at least every 6 s.
_SILENCE_SECONDS = 8.0


class Feed[T](ABC):
    """`timeout` bounds a stream that is opened only for its first item."""

    # If it cannot be resumed for this many seconds, it reports an error.
    _resume_timeout = 60.0

    def __init__(self, calls: Calls, method: str, timeout: float | None = None) -> None:
        self._calls = calls
        self._method = method
        self._timeout = timeout
        self.pending: deque[T] = deque()
        self._failures = 0
        self._broken_at = now()
        self._silences = 0
        # When the present wait began, and when it is given up.
        self.waits_since = math.inf
        self._silent_at = math.inf
        self._tls_problems: dict[int, str] = {}
        # Says that it got no first response beside other watches, if that has happened since the last response.
        self._starvation: str | None = None
        # The first refusal at a limit since the last response, and when it came.
        self._at_limit: tuple[Status, float] | None = None
        # Once a gateway has admitted it, a limit is an outage like any other.
        self._outlasts_limits = False
        # Whether a caller waits for the first response. An outage then ends it after the client's timeout.
        self.is_opening = False

    def expect(self) -> float:
        """Begins a wait. Returns the seconds after which to give the stream up."""
        # A large response may need longer on a slow link.
        limit = _SILENCE_SECONDS * (1 << min(self._silences, 4))
        self.waits_since = now()
        self._silent_at = self.waits_since + limit
        return limit

    def open(self) -> Attempt:
        self._opened_at = now()
        timeout = self._timeout and self._timeout / 2
        request = self._request().SerializeToString()
        self._attempt = self._calls.attempt(self._calls.choice.current, self._method, request, timeout)
        self._attempt.purpose = Purpose.WATCHES
        return self._attempt

    def received(self, encoded: bytes) -> None:
        self._failures = 0
        self._attempt.is_answered = True
        self._starvation = None
        self._tls_problems.clear()
        self._at_limit = None
        self._outlasts_limits = True
        self.is_opening = False
        # Not sooner: small responses of other partitions may precede the one that was too slow.
        self._silences = 0 if now() >= self._opened_at + _SILENCE_SECONDS else self._silences
        self._decode(encoded)

    def take(self) -> T:
        return self.pending.popleft()

    def has_timed_out(self, status: Status) -> bool:
        return not status.reason and (self._was_given_up(status) or status.code == grpc.StatusCode.DEADLINE_EXCEEDED)

    def note_starvation(self, open_watches: int) -> bool:
        """Follows a timeout. Returns whether the stream got no first response while others were open, and logs that."""
        if self._attempt.is_answered or not open_watches:
            return False
        address = self._calls.settings.addresses[self._attempt.gateway]
        self._starvation = (
            f"a watch got no response from {address} while {open_watches} other watches of this client are open there; "
            "a proxy may limit the streams of a connection, so raise its limit or open fewer watches"
        )
        _log.warning("%s", self._starvation)
        return True

    def _was_given_up(self, status: Status) -> bool:
        """Whether the client itself has ended the stream, after the wait that `expect` began."""
        return status.code in (grpc.StatusCode.CANCELLED, grpc.StatusCode.UNAVAILABLE) and now() >= self._silent_at

    def broke(self, status: Status) -> float:
        """Returns how long to wait before the next `open`, or raises."""
        if status is CLOSED:
            raise errors.Closed(status.message)
        if self._was_given_up(status):
            status = SILENT
            self._silences = self._silences + 1
        if not self._calls.may_pass(self._attempt, status):
            raise status.refusal()
        self._note_tls_problem(status)
        if status.is_overload and not self._at_limit:
            self._at_limit = status, now()
            _log.warning("a stream is refused, and keeps trying: %s", status.message)
        if not self._failures and not self._timeout:
            self._broken_at = now()
        if self._at_limit and not self._outlasts_limits:
            refusal, refused_at = self._at_limit
            if now() >= (self._broken_at if self._timeout else refused_at) + self._calls.timeout:
                self._failures = 0
                self._at_limit = None
                raise refusal.refusal()
        timeout = self._timeout or (self._calls.timeout if self.is_opening else self._resume_timeout)
        if now() >= self._broken_at + timeout:
            self._failures = 0
            causes = "; ".join(filter(None, [*self._tls_problems.values(), self._starvation, status.message]))
            raise errors.Unavailable(f"the watch could not resume for {timeout:g} s: {causes}")
        self._calls.choice.leave(self._attempt.gateway)
        self._failures += 1
        return max(backoff(self._failures - 1), status.retry_after or 0)

    def _note_tls_problem(self, status: Status) -> None:
        """Logs it once for each gateway. A stream that stands for a call raises when a call would."""
        settings = self._calls.settings
        gateway = self._attempt.gateway
        if status.reason or not status.did_nothing or gateway in self._tls_problems:
            return
        is_new = not self._calls.choice.has_succeeded
        guess = _tls_problem.PERHAPS_ONLY_TLS if is_new and "Socket closed" in status.message else None
        problem = _tls_problem.explain(status.message) if settings.pem else guess
        if problem:
            cause = f"cannot connect to {settings.addresses[gateway]}: {problem}"
            self._tls_problems[gateway] = cause
            if self._timeout and is_new and settings.pem and len(self._tls_problems) == len(settings.addresses):
                raise errors.Unavailable(cause)
            _log.warning("a stream %s", cause)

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
        # An empty message only shows progress.
        if encoded:
            self.pending.append(Pool._of(pools_pb2.Pool.FromString(encoded)))


class LeaderFeed(Feed[Leader | None]):
    """An election's leader now, and after each change."""

    _resume_timeout = math.inf

    def __init__(self, calls: Calls, key: bytes, *, any_record: bool = False) -> None:
        super().__init__(calls, "v3.Elections/Observe")
        self._key = key
        self._any_record = any_record
        # That is a lock's waiter, which only its own time limit ends.
        self._outlasts_limits = any_record
        # Empty until the first response.
        self._last: list[Leader | None] = []

    def _request(self) -> Message:
        return elections_pb2.ObserveRequest(key=self._key, any_record=self._any_record)

    def _decode(self, encoded: bytes) -> None:
        response = elections_pb2.ObserveResponse.FromString(encoded)
        record = Record._of(response.leader) if response.HasField("leader") else None
        leader = Leader(record.value, response.token, record) if record else None
        if not response.unchanged and [leader] != self._last:
            self._last = [leader]
            self.pending.append(leader)


class StartFeed(Feed[Cursor]):
    """Where a watch starts in the first partition that responds."""

    def __init__(self, calls: Calls, prefix: bytes, key: bytes) -> None:
        super().__init__(calls, "v3.Records/Watch", calls.timeout)
        self._prefix = prefix
        self._key = key

    def _request(self) -> Message:
        return v3.WatchRequest(prefix=self._prefix, key=self._key)

    def _decode(self, encoded: bytes) -> None:
        response = v2.WatchResponse.FromString(encoded)
        self.pending.append(Cursor(response.cluster_uuid, {response.partition_id: response.position}))


class ChangeFeed(Feed[Change]):
    def __init__(self, calls: Calls, start: Cursor, *, prefix: bytes = b"", key: bytes = b"") -> None:
        super().__init__(calls, "v3.Records/Watch")
        self._prefix = prefix
        self._key = key
        self._cluster = start.cluster
        self._positions = dict(start.positions)
        self._inside = dict(start.inside)
        # The position of the response whose events are pending.
        self._end = 0

    @property
    def cursor(self) -> Cursor:
        return Cursor(self._cluster, dict(self._positions), dict(self._inside))

    def take(self) -> Change:
        change = self.pending.popleft()
        partition = change.record.partition
        position = change.record.position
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
        return v3.WatchRequest(prefix=self._prefix, key=self._key, after=after, cluster_uuid=self._cluster)

    def _decode(self, encoded: bytes) -> None:
        response = v2.WatchResponse.FromString(encoded)
        self._cluster = response.cluster_uuid or self._cluster
        self._end = response.position
        partition = response.partition_id
        for index, event in enumerate(response.events):
            if index >= self._inside.get(partition, 0) or event.record.position > self._positions[partition] + 1:
                self.pending.append(
                    Change(Record._of(event.record), event.kind == v1.WatchEvent.KIND_DELETE, event.expired)
                )
        if not self.pending:
            self._reach(partition, response.position)
