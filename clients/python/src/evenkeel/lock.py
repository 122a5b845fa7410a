"""A lock: a pool with one shard."""

import threading

from typing_extensions import Self

from evenkeel import errors
from evenkeel._gateways import Gateways
from evenkeel.grant import Grant
from evenkeel.member import Member
from evenkeel.v1 import pools_pb2 as pb


class Lock(Grant):
    """A lock that is held. Write through it, so that a write is refused once the lock has passed on."""

    def __init__(self, gateways: Gateways, join: pb.JoinRequest, wait: float | None) -> None:
        # Set when the lock is released, or its lease has ended.
        self.lost = threading.Event()
        self._member = Member(gateways, join, lambda _: None, self._unload, join.timeout_ms / 10_000)
        self._member._start(workers=1)
        try:
            grant = self._member._first_grant(wait)
        except BaseException:
            self._member.leave()
            raise
        if grant is None:
            self._member.leave()
            raise errors.LockTimeout(f"somebody else held the lock {join.pool} for {wait} s; wait longer")
        super().__init__(gateways, grant.pool, grant.shard, grant.token)

    @property
    def is_held(self) -> bool:
        """Whether the lease still runs. It may end at any moment, which is why writes are fenced."""
        return bool(self._member.owned)

    def release(self) -> None:
        self._member.leave()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()

    def _unload(self, grant: Grant) -> bool:
        if grant.may_decline:
            return False
        self.lost.set()
        # Otherwise the member would join again, and hold a lock that nobody uses.
        self._member.leave(wait=False)
        return True
