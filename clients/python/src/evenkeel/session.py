"""Sessions, and `KeyLock`, which release 0.4.0 had in this module."""

from evenkeel._session import Session
from evenkeel.key_lock import KeyLock

__all__ = ["KeyLock", "Session"]
