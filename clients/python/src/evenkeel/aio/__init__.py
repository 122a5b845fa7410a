"""The client for asyncio. It has the calls of `evenkeel.Client`, and shares its records, conditions and errors."""

from evenkeel.aio._leases import Grant, Lock, Member
from evenkeel.aio._sessions import KeyLock, Leadership, Session
from evenkeel.aio._watches import Mirror, Watch
from evenkeel.aio.client import Client

__all__ = ["Client", "Grant", "KeyLock", "Leadership", "Lock", "Member", "Mirror", "Session", "Watch"]
