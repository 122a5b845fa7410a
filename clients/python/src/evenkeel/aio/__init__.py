"""The client for asyncio. It has the calls of `evenkeel.Client`, and shares its records, conditions and errors."""

from evenkeel.aio._leases import Grant, KeyLock, Lock, Member, Session
from evenkeel.aio._watches import Mirror, Watch
from evenkeel.aio.client import Client

__all__ = ["Client", "Grant", "KeyLock", "Lock", "Member", "Mirror", "Session", "Watch"]
