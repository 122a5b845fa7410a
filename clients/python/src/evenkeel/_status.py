"""Reads a failed gRPC attempt: whether to repeat it, and whether it may have had an effect."""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import cast

import grpc
from google.protobuf.message import DecodeError
from google.rpc import error_details_pb2, status_pb2  # type: ignore[import-untyped]

from evenkeel import errors
from evenkeel.v1.records_pb2 import WriteError

Code = grpc.StatusCode

_BY_REASON: dict[str, type[errors.Refused]] = {
    "PRECONDITION_FAILED": errors.PreconditionFailed,
    "FENCED": errors.Fenced,
    "POSITION_NOT_AVAILABLE": errors.PositionNotAvailable,
    "MEMBER_GONE": errors.MemberGone,
    "CLUSTER_VERSION_TOO_LOW": errors.TooOld,
}
_BY_CODE: dict[Code, type[errors.Refused]] = {
    Code.INVALID_ARGUMENT: errors.InvalidArgument,
    Code.OUT_OF_RANGE: errors.InvalidArgument,
    Code.UNAUTHENTICATED: errors.Unauthenticated,
    Code.PERMISSION_DENIED: errors.PermissionDenied,
    Code.NOT_FOUND: errors.NotFound,
    Code.RESOURCE_EXHAUSTED: errors.Overloaded,
}
_CODES = {code.value[0]: code for code in Code}
_TRANSIENT = {Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.ABORTED, Code.CANCELLED}
# grpcio tells a connection that never opened from one that broke only by its message.
_NOT_CONNECTED = ("failed to connect to all addresses", "DNS resolution failed", "errors resolving")
_GATEWAY_IS_OLDER = "the gateway is older than this client; upgrade the servers first"


@dataclass
class Status:
    code: Code
    message: str
    # Empty unless a gateway sent the status.
    reason: str = ""
    metadata: dict[str, str] = field(default_factory=dict)
    retry_after: float | None = None
    # The request has certainly not left this process. The rest is then about its stream.
    is_unsent: bool = False

    @classmethod
    def of(cls, error: grpc.RpcError) -> Status:
        status = cls(error.code(), error.details() or "")
        trailers = dict(iter(cast("Iterable[tuple[str, bytes]]", error.trailing_metadata() or ())))
        with suppress(DecodeError):
            status._read_details(trailers.get("grpc-status-details-bin", b""))
        # grpcio gives a proxy's HTTP 404 the same code, but with a message.
        is_bare = status.code == Code.UNIMPLEMENTED and not status.reason and not status.message
        if is_bare or status.reason == "UNKNOWN_METHOD":
            return cls(Code.UNIMPLEMENTED, _GATEWAY_IS_OLDER, "CLUSTER_VERSION_TOO_LOW")
        return status

    @classmethod
    def of_streamed(cls, error: WriteError) -> Status:
        retry_after = error.retry_after_ms / 1000 if error.HasField("retry_after_ms") else None
        return cls(_CODES.get(error.code, Code.UNKNOWN), error.message, error.reason, dict(error.metadata), retry_after)

    def _read_details(self, encoded: bytes) -> None:
        info = error_details_pb2.ErrorInfo()
        retry = error_details_pb2.RetryInfo()
        for detail in status_pb2.Status.FromString(encoded).details:
            if detail.Unpack(info) and info.domain == "evenkeel":
                self.reason = info.reason
                self.metadata = dict(info.metadata)
            elif detail.Unpack(retry):
                self.retry_after = retry.retry_delay.ToMilliseconds() / 1000

    @property
    def may_pass(self) -> bool:
        """Whether the same request may succeed later."""
        if not self.reason:
            return True
        return self.retry_after is not None or self.code in _TRANSIENT or self.reason == "SLOW_WATCHER"

    @property
    def is_overload(self) -> bool:
        return self.code == Code.RESOURCE_EXHAUSTED and bool(self.reason)

    @property
    def is_verdict(self) -> bool:
        """Whether the request itself was judged, so that every attempt had the same result."""
        is_judged = bool(self.reason) and not self.is_unsent
        return is_judged and self.code in (Code.FAILED_PRECONDITION, Code.INVALID_ARGUMENT)

    @property
    def did_nothing(self) -> bool:
        """Whether the attempt certainly wrote nothing."""
        if self.reason:
            return self.reason not in ("OUTCOME_UNKNOWN", "BROKER_MISBEHAVED")
        return self.is_unsent or (self.code == Code.UNAVAILABLE and self.message.startswith(_NOT_CONNECTED))

    def refusal(self) -> errors.Refused:
        kind = _BY_REASON.get(self.reason) or _BY_CODE.get(self.code, errors.Refused)
        return kind(self.message, self.reason, self.metadata)


# The client was closed, and the attempt was not made.
CLOSED = Status(Code.CANCELLED, "the client is closed")
DISCONNECTED = Status(Code.UNAVAILABLE, "the connection was closed")
UNSENT = Status(
    Code.DEADLINE_EXCEEDED, "it was not sent, because earlier calls of this client took all the time", is_unsent=True
)
UNANSWERED = Status(Code.DEADLINE_EXCEEDED, "no response has come")
TOO_LARGE = Status(Code.RESOURCE_EXHAUSTED, "the response is too large for the shared stream")
SILENT = Status(Code.DEADLINE_EXCEEDED, "the gateway is silent")
