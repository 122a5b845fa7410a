"""A stream of changes that survives the loss of gateways and leaders."""

import threading
from collections import deque

import grpc
from typing_extensions import Self

from evenkeel import errors
from evenkeel._gateways import Gateways, Stream, backoff, now
from evenkeel._status import Status
from evenkeel.records import Change, Cursor, Record
from evenkeel.v1 import records_pb2 as pb

# A watch that cannot be resumed for this many seconds ends with an error.
_RESUME_TIMEOUT = 60


class Watch:
    """Iterates over changes: each once, in order within its partition. `close` ends it, from any thread."""

    def __init__(self, gateways: Gateways, prefix: bytes, start: Cursor) -> None:
        self._gateways, self._prefix = gateways, prefix
        self._cluster, self._positions = start.cluster, dict(start.positions)
        self._stream: Stream[pb.WatchResponse] | None = None
        self._gateway = 0
        # The response whose events are being returned, and those that are left.
        self._response = pb.WatchResponse()
        self._events: deque[pb.WatchEvent] = deque()
        self._closed = threading.Event()

    @property
    def cursor(self) -> Cursor:
        """Where another watch would continue. In the middle of a batch, that one repeats the batch."""
        return Cursor(self._cluster, dict(self._positions))

    def close(self) -> None:
        self._closed.set()
        if stream := self._stream:
            stream.cancel()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> "Watch":
        return self

    def __next__(self) -> Change:
        while not self._events:
            if not self._receive():
                raise StopIteration
        return self._take()

    def _next_changes(self) -> list[Change] | None:
        """The changes of one response, which may be none. `None` once the watch is closed."""
        return [self._take() for _ in range(len(self._events))] if self._receive() else None

    def _take(self) -> Change:
        event = self._events.popleft()
        if not self._events:
            self._positions[self._response.partition_id] = self._response.position
        elif self._events[0].record.position > event.record.position:
            self._positions[self._response.partition_id] = event.record.position
        return Change(Record._of(event.record), event.kind == pb.WatchEvent.KIND_DELETE)

    def _receive(self) -> bool:
        """Reads one response, resuming the stream if need be. Returns `False` if the watch was closed."""
        failures, deadline = 0, None
        while not self._closed.is_set():
            try:
                self._response = next(self._stream or self._open())
            except grpc.RpcError as error:
                status = Status.of(error)
            except StopIteration:
                status = Status(grpc.StatusCode.UNAVAILABLE, "the gateway ended the stream")
            else:
                self._cluster = self._response.cluster_uuid or self._cluster
                self._events.extend(self._response.events)
                if not self._events:
                    self._positions[self._response.partition_id] = self._response.position
                return True
            self._stream = None
            if self._closed.is_set():
                break
            if not status.may_pass:
                raise status.refusal()
            deadline = deadline or now() + _RESUME_TIMEOUT
            if now() >= deadline:
                raise errors.Unavailable(f"the watch could not resume for {_RESUME_TIMEOUT} s: {status.message}")
            self._gateways.failed(self._gateway)
            self._closed.wait(max(backoff(failures), status.retry_after or 0))
            failures += 1
        return False

    def _open(self) -> Stream[pb.WatchResponse]:
        after = [pb.PartitionPosition(partition_id=id, position=at) for id, at in self._positions.items()]
        request = pb.WatchRequest(prefix=self._prefix, after=after, cluster_uuid=self._cluster)
        stream, self._gateway = self._gateways.stream("Records/Watch", request, pb.WatchResponse)
        self._stream = stream
        # `close` may have come before there was a stream to cancel.
        if self._closed.is_set():
            stream.cancel()
        return stream


def cursor_of_list(cursor: Cursor | None) -> Cursor:
    if cursor is None:
        raise errors.EvenkeelError("the list has no positions to watch from; upgrade every broker and gateway")
    return cursor
