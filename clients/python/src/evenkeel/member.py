"""A member of a pool: sends heartbeats, and calls the application to load and unload shards."""

import logging
import secrets
import threading
from collections.abc import Callable

from typing_extensions import Self

from evenkeel import errors
from evenkeel._gateways import Gateways, backoff, now
from evenkeel._membership import Membership, Task, Token
from evenkeel.grant import Grant
from evenkeel.v1 import pools_pb2 as pb

Load = Callable[[Grant], object]
Unload = Callable[[Grant], bool | None]

_log = logging.getLogger("evenkeel")
_PASSING = (errors.Unavailable, errors.Overloaded)
_ATTEMPT_TIMEOUT_MAX = 2.0
_POLL_SECONDS = 10


class Member:
    """Runs in background threads until it leaves. See `Client.join`."""

    def __init__(
        self, gateways: Gateways, join: pb.JoinRequest, load: Load, unload: Unload, unload_time: float
    ) -> None:
        self._gateways, self._join_request, self._load, self._unload = gateways, join, load, unload
        self._lease = join.timeout_ms / 1000 - unload_time
        self._interval = self._lease / 3
        # Guards the fields below, and is notified when any of them changes.
        self._changed = threading.Condition()
        self._grants: dict[Token, Grant] = {}
        self._leaving = self._stopped = False
        self._failure: BaseException | None = None
        self._id = secrets.token_hex(16)
        self._state = self._join()

    @property
    def id(self) -> str:
        """The member id. It is a new one after a lease has ended."""
        return self._id

    @property
    def owned(self) -> list[Grant]:
        """The shards that are loaded, while the lease lasts."""
        with self._changed:
            loaded = [] if self._state.has_ended(now()) else sorted(self._state.loaded)
            return [self._grants[grant] for grant in loaded]

    def wait(self, timeout: float | None = None) -> bool:
        """Waits until the member has left, and returns whether it has. Raises what has stopped it, if anything."""
        with self._changed:
            self._changed.wait_for(lambda: self._stopped, timeout)
            if self._stopped and self._failure:
                raise self._failure
            return self._stopped

    def leave(self, *, wait: bool = True) -> None:
        """Unloads and releases everything, and leaves the pool. A callback must pass `wait=False`."""
        with self._changed:
            self._leaving = True
            self._state.leave()
            self._changed.notify_all()
        if wait:
            self.wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.leave()

    def _start(self, workers: int) -> None:
        for target in (self._run, self._poll, *[self._work] * workers):
            threading.Thread(target=target, name=f"evenkeel-{self._join_request.pool}", daemon=True).start()

    def _first_grant(self, timeout: float | None) -> Grant | None:
        """Waits until a shard is loaded. One that is already assigned is awaited even after the timeout."""
        with self._changed:
            self._changed.wait_for(lambda: self._stopped or self.owned, timeout)
            self._changed.wait_for(lambda: self._stopped or self.owned or self._state.owns_nothing)
            if self._failure:
                raise self._failure
            if self._stopped:
                raise errors.Unavailable("the lease ended as soon as it began; raise the timeout")
            return next(iter(self.owned), None)

    def _join(self) -> Membership:
        self._join_request.member_id = self._id
        assignment, sent = self._gateways.timed_call(
            "Pools/Join", self._join_request, pb.Assignment, self._gateways.timeout, _ATTEMPT_TIMEOUT_MAX
        )
        state = Membership(sent + self._lease)
        _assign(state, assignment)
        self._interval = min(self._interval, assignment.heartbeat_ms / 1000)
        return state

    def _run(self) -> None:
        try:
            self._send_heartbeats(self._state)
            while self._rejoin():
                self._send_heartbeats(self._state)
        except errors.EvenkeelError as error:
            self._fail(error)
        self._unload_all()
        with self._changed:
            self._stopped = True
            self._changed.notify_all()

    def _unload_all(self) -> None:
        with self._changed:
            self._state.end()
            self._changed.notify_all()
            self._changed.wait_for(lambda: self._state.is_unloaded)

    def _send_heartbeats(self, state: Membership) -> None:
        """Returns once the member has left, or its lease has ended."""
        due = state.lease_end - self._lease + self._interval
        released: set[Token] = set()
        leaving = False
        while True:
            with self._changed:
                while not (state.has_ended(now()) or now() >= due or _has_news(state, released, leaving)):
                    self._changed.wait(min(due, state.lease_end) - now())
                if state.has_ended(now()):
                    return
                released, declined, leaving = set(state.released), set(state.declined), state.leaving
                timeout = state.lease_end - now()
            request = pb.HeartbeatRequest(pool=self._join_request.pool, member_id=self._id, leaving=leaving)
            request.released.extend(pb.Grant(shard=shard, token=token) for shard, token in released)
            request.declined.extend(pb.Grant(shard=shard, token=token) for shard, token in declined)
            try:
                assignment, sent = self._gateways.timed_call(
                    "Pools/Heartbeat", request, pb.Assignment, timeout, min(self._interval, _ATTEMPT_TIMEOUT_MAX)
                )
            except (errors.MemberGone, *_PASSING):
                return
            with self._changed:
                due = sent + self._interval
                state.renew(sent + self._lease, now())
                state.declined -= declined
                _assign(state, assignment)
                self._changed.notify_all()
                if leaving and state.owns_nothing:
                    return

    def _rejoin(self) -> bool:
        """Unloads everything, and then joins with a new id. Returns `False` if the member is to stop."""
        self._unload_all()
        if self._leaving:
            return False
        self._id = secrets.token_hex(16)
        _log.warning("the lease in pool %s has ended: all shards are unloaded; joining again", self._join_request.pool)
        while not self._leaving:
            try:
                state = self._join()
            except _PASSING as error:
                _log.warning("cannot join pool %s: %s", self._join_request.pool, error)
                continue
            with self._changed:
                self._state = state
                if self._leaving:
                    state.leave()
                self._changed.notify_all()
            return True
        return False

    def _poll(self) -> None:
        """Learns of new assignments between heartbeats. Those also deal with every error."""
        failures = 0
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._stopped or not self._state.has_ended(now()))
                if self._stopped:
                    return
                state = self._state
                request = pb.AwaitAssignmentRequest(
                    pool=self._join_request.pool,
                    member_id=self._id,
                    after_revision=state.revision,
                    wait_ms=_POLL_SECONDS * 1000,
                )
            timeout = _POLL_SECONDS + _ATTEMPT_TIMEOUT_MAX
            try:
                assignment, _ = self._gateways.timed_call(
                    "Pools/AwaitAssignment", request, pb.Assignment, timeout, timeout
                )
            except errors.EvenkeelError as error:
                with self._changed:
                    if isinstance(error, errors.MemberGone):
                        state.end()
                        self._changed.notify_all()
                    self._changed.wait_for(lambda: self._stopped, backoff(failures))
                failures += 1
                continue
            failures = 0
            with self._changed:
                _assign(state, assignment)
                self._changed.notify_all()

    def _work(self) -> None:
        while begun := self._next_task():
            state, task, grant = begun
            declined = False
            try:
                if task.load:
                    self._load(grant)
                else:
                    grant.may_decline = task.may_decline
                    declined = self._unload(grant) is False
            except BaseException as error:  # noqa: BLE001  # `wait` raises it
                self._fail(error)
            with self._changed:
                state.finish(task, declined=declined)
                if task.grant not in state.loaded:
                    del self._grants[task.grant]
                self._changed.notify_all()

    def _next_task(self) -> tuple[Membership, Task, Grant] | None:
        with self._changed:
            while not self._stopped:
                state, releases, at = self._state, len(self._state.released), now()
                task = state.next_task(at)
                if len(state.released) > releases:
                    self._changed.notify_all()
                if task:
                    if task.load:
                        self._grants[task.grant] = Grant(self._gateways, self._join_request.pool, *task.grant)
                    return state, task, self._grants[task.grant]
                # The lease ends on time even if the thread of the heartbeats hangs.
                self._changed.wait(None if state.has_ended(at) else state.lease_end - at)
        return None

    def _fail(self, error: BaseException) -> None:
        """Stops without releasing anything, since a shard may still be loaded. The shards move on expiry."""
        _log.error("the member of pool %s stops", self._join_request.pool, exc_info=error)
        with self._changed:
            self._failure = self._failure or error
            self._leaving = True
            self._state.end()
            self._changed.notify_all()


def _has_news(state: Membership, released: set[Token], leaving: bool) -> bool:
    """Whether there is more to say than the last heartbeat did."""
    return bool(state.declined or state.released - released) or state.leaving != leaving


def _assign(state: Membership, assignment: pb.Assignment) -> None:
    keep, unload = ([Token(one.shard, one.token) for one in grants] for grants in (assignment.keep, assignment.unload))
    state.assign(assignment.revision, keep, unload)
