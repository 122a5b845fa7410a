"""The client of Evenkeel, a replicated key-value store. Start with `Client`."""

from evenkeel._gateways import Tls
from evenkeel.client import Client
from evenkeel.errors import (
    EvenkeelError,
    Fenced,
    InvalidArgument,
    LockTimeout,
    NotFound,
    OutcomeUnknown,
    Overloaded,
    PermissionDenied,
    PositionNotAvailable,
    PreconditionFailed,
    Refused,
    Unauthenticated,
    Unavailable,
)
from evenkeel.grant import Grant
from evenkeel.lock import Lock
from evenkeel.member import Member
from evenkeel.mirror import Mirror
from evenkeel.records import (
    ABSENT,
    ANY,
    PRESENT,
    Change,
    Condition,
    Cursor,
    Delete,
    Page,
    Put,
    Record,
    Revision,
    Version,
    Written,
)
from evenkeel.watch import Watch

__all__ = [
    "ABSENT",
    "ANY",
    "PRESENT",
    "Change",
    "Client",
    "Condition",
    "Cursor",
    "Delete",
    "EvenkeelError",
    "Fenced",
    "Grant",
    "InvalidArgument",
    "Lock",
    "LockTimeout",
    "Member",
    "Mirror",
    "NotFound",
    "OutcomeUnknown",
    "Overloaded",
    "Page",
    "PermissionDenied",
    "PositionNotAvailable",
    "PreconditionFailed",
    "Put",
    "Record",
    "Refused",
    "Revision",
    "Tls",
    "Unauthenticated",
    "Unavailable",
    "Version",
    "Watch",
    "Written",
]
