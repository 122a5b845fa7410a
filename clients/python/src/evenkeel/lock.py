"""A lock: a pool with one shard."""

import copy
import logging
import threading
from typing import Self

from evenkeel import errors
from evenkeel._calls import Wait, backoff, now
from evenkeel._gateways import Gateways
from evenkeel.grant import Grant
from evenkeel.member import Member
from evenkeel.v1 import pools_pb2 as pb

_log = logging.getLogger("evenkeel")
# How long a contender that gives up waits until it has left the queue.
_LEAVE_SECONDS = 0.5


class Lock(Grant):
    """A lock that is held. Write through it, so that a write is refused once the lock has ended.

    `lost` is set when it is released, or its lease has ended.
    """

    def __init__(self, gateways: Gateways, join: pb.JoinRequest) -> None:
        self._gateways, self.pool, self._join = gateways, join.pool, join
        self._member, self._abandoned = self._new_member(), threading.Event()

    @property
    def is_held(self) -> bool:
        """Whether the lease still runs. It may end at any moment, which is why writes are fenced."""
        return not self.lost.is_set() and bool(self._member.owned)

    def release(self) -> None:
        self._member.leave()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()

    def _new_member(self) -> Member:
        def unload(grant: Grant) -> bool:
            if not grant.may_decline:
                # The holder of a lost lock may still be stopping.
                member._lease.await_leave_or_expiry()
                # Otherwise the member would join again, and hold a lock that nobody uses.
                member.leave(wait=False)
            return not grant.may_decline

        member = Member(self._gateways, copy.copy(self._join), lambda _: None, unload, None, workers=1)
        return member

    def _abandon(self) -> None:
        """Ends `_acquire` from another thread, or releases what it has got."""
        self._abandoned.set()
        self._member.leave(wait=False)

    def _acquire(self, wait: Wait, fence: bool) -> Self:
        failures = 0
        while not self._abandoned.is_set():
            try:
                return self._contend(wait, fence)
            except errors._PASSING as error:
                if wait.left() == 0:
                    raise
                failures += 1
                if not self._abandoned.wait(backoff(failures)):
                    _log.warning("still waiting for the lock %s: %s", self.pool, error)
                # A join in doubt is withdrawn before the next, so that they do not pile up in an outage.
                while not (self._member._over.wait(wait.at_most(_LEAVE_SECONDS)) or self._abandoned.is_set()):
                    if wait.left() == 0:
                        raise
            self._member = self._new_member()
        raise errors.Closed("the wait for the lock was abandoned")

    def _contend(self, wait: Wait, fence: bool) -> Self:
        self._member._start(min(wait.for_call(), self._gateways.calls.timeout))
        try:
            grant = self._await_grant(wait)
            super().__init__(self._gateways, grant.pool, grant.shard, grant.token)
            self.lost = grant.lost
            # A forked child knows nothing of the lease, and relies on the fence.
            self._operations.leases = (lambda: self.is_held or not self._member._home.is_here,)
            if fence:
                try:
                    self._gateways.run(self._operations.raise_fence(timeout=wait.for_call()))
                except errors.Fenced:
                    self.lost.set()
            if not self.is_held:
                raise errors.Unavailable("the lease ended before the lock was held; try again")
        except BaseException:
            self._member.leave(wait=False)
            self._member._over.wait(_LEAVE_SECONDS)
            raise
        return self

    def _await_grant(self, wait: Wait) -> Grant:
        member, lease, state = self._member, self._member._lease, self._member._state
        with lease.changed:
            lease.changed.wait_for(lambda: state.leaving or member.owned, wait.left())
            # One that is granted already is awaited even after the wait.
            lease.changed.wait_for(lambda: state.leaving or member.owned or not state.granted or state.has_ended(now()))
            if owned := member.owned:
                return owned[0]
            if state.leaving or state.has_ended(now()):
                raise lease.failure or errors.Unavailable("the lease ended before the lock was held; try again")
        raise wait.timed_out(self.pool)
