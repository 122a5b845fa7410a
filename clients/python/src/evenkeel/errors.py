"""The errors that this package raises."""

from collections.abc import Mapping


class EvenkeelError(Exception):
    """The base of all of them."""


class Unavailable(EvenkeelError):
    """No gateway served the call before its deadline. Nothing was written."""


class OutcomeUnknown(EvenkeelError):
    """The write may or may not have been applied. Only reading the record can tell."""


class Closed(EvenkeelError):
    """The client was closed. Nothing was written."""


class LockTimeout(EvenkeelError):
    """The lock was held for the whole wait, perhaps by this client: locks are not reentrant."""


class Refused(EvenkeelError):
    """A gateway refused the call, and nothing was written.

    `reason` is one of the gRPC reference, such as `VALUE_TOO_LARGE`. A proxy's error is never a refusal.
    """

    def __init__(self, message: str, reason: str = "", metadata: Mapping[str, str] | None = None) -> None:
        super().__init__(message)
        self.reason = reason
        self.metadata = dict(metadata or {})


class InvalidArgument(Refused):
    """The request is malformed, or exceeds a limit."""


class Unauthenticated(Refused):
    """The token or certificate is missing or not valid."""


class PermissionDenied(Refused):
    """The caller lacks the role."""


class NotFound(Refused):
    """There is no such pool or partition."""


class Overloaded(Refused):
    """The cluster had no capacity or disk space until the deadline."""


class PreconditionFailed(Refused):
    """The condition of a write does not hold."""


class Fenced(Refused):
    """The shard or lock has passed to another owner."""


class PositionNotAvailable(Refused):
    """The changes after a cursor are no longer kept, or it belongs to another cluster. List again."""


class TooOld(Refused):
    """The servers are older than this client. Upgrade them first."""


class MemberGone(Refused):
    """The member has expired or left."""


# What a long-lived handle waits out.
_PASSING = (Unavailable, OutcomeUnknown, Overloaded)
