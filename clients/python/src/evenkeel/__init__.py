"""The client of Evenkeel, a replicated key-value store. Start with `Client`, or `evenkeel.aio.Client`."""

from evenkeel._settings import Tls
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
from evenkeel.pools import Pool, PoolMember
from evenkeel.records import (
    ABSENT,
    ANY,
    PRESENT,
    Change,
    Check,
    Colocation,
    Condition,
    Cursor,
    Delete,
    Increment,
    Page,
    Put,
    Record,
    Revision,
    Touch,
    Version,
    Written,
)
from evenkeel.session import KeyLock, Session
from evenkeel.watch import Watch

__all__ = [
    "ABSENT",
    "ANY",
    "PRESENT",
    "Change",
    "Check",
    "Client",
    "Colocation",
    "Condition",
    "Cursor",
    "Delete",
    "EvenkeelError",
    "Fenced",
    "Grant",
    "Increment",
    "InvalidArgument",
    "KeyLock",
    "Lock",
    "LockTimeout",
    "Member",
    "Mirror",
    "NotFound",
    "OutcomeUnknown",
    "Overloaded",
    "Page",
    "PermissionDenied",
    "Pool",
    "PoolMember",
    "PositionNotAvailable",
    "PreconditionFailed",
    "Put",
    "Record",
    "Refused",
    "Revision",
    "Session",
    "Tls",
    "Touch",
    "Unauthenticated",
    "Unavailable",
    "Version",
    "Watch",
    "Written",
]
