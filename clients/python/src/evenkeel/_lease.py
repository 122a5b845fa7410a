"""A member's lease: joins, sends heartbeats, and joins again. Its threads never run the application's code."""

import logging
import os
import secrets
import socket
import sys
import threading
from collections.abc import Iterable
from functools import partial

from google.protobuf.message import Message

from evenkeel import errors
from evenkeel._calls import LEASE_POLL_SECONDS, backoff, now
from evenkeel._gateways import Gateways
from evenkeel._home import Home, Lost
from evenkeel._membership import Membership, Token
from evenkeel._threads import spawn
from evenkeel.v1 import pools_pb2 as pb
from evenkeel.v2 import pools_pb2 as v2

_log = logging.getLogger("evenkeel")
_ATTEMPT_TIMEOUT_MAX = 2.0
_POLL_SECONDS = 10
# A gateway that was not told of a failure grants the shard again at once, so the member waits instead.
_UNREPORTED_FAILURE_SECONDS = 5


def process_name() -> str:
    return f"{socket.gethostname()}-{os.getpid()}"


def join_request(pool: str, shards: int, name: str | None, timeout: float) -> pb.JoinRequest:
    # On the wire, 0 would ask for the default.
    if timeout < 0.001:
        raise ValueError(f"timeout={timeout}: it must be from 2 to 300 seconds")
    return pb.JoinRequest(
        pool=pool, shards=shards, name=process_name() if name is None else name, timeout_ms=round(timeout * 1000)
    )


class Lease:
    def __init__(self, gateways: Gateways, join: pb.JoinRequest, unload_time: float) -> None:
        self._gateways = gateways
        self._request = join
        self.pool = join.pool
        self.home = Home("member")
        self._timeout = join.timeout_ms / 1000
        self._length = self._timeout - unload_time
        self._interval = self._length / 3
        # Guards the fields below, and is notified when any of them changes.
        self.changed = threading.Condition()
        self.state = Membership(0)
        self.id = secrets.token_hex(16)
        self.stopped = False
        self.failure: BaseException | None = None

    def start(self, timeout: float) -> None:
        self._join(timeout)
        spawn(self.pool, self._run)

    def withdraw(self, member_id: str, granted: set[Token]) -> None:
        """Ends a membership in the cluster, where it would keep its shards until it expires. Nothing may be loaded.

        A join without a response needs it too, since that may have been applied.
        """

        def leave() -> None:
            released, deadline = granted, now() + self._gateways.calls.timeout
            while True:
                assignment, _ = self._heartbeat(member_id, released, set(), True, deadline - now())
                released = {Token(one.shard, one.token) for one in (*assignment.keep, *assignment.unload)}
                if not released:
                    return

        self._gateways.holdings.persist(leave)

    def _withdraw_in_background(self, granted: set[Token]) -> Lost:
        return self._gateways.holdings.in_background(self.pool, partial(self.withdraw, self.id, granted))

    def await_leave_or_expiry(self) -> None:
        """Returns once the member is to leave, or its shards may have passed on."""
        with self.changed:
            expiry = self.state.lease_end - self._length + self._timeout
            while not self.state.leaving and (left := expiry - now()) > 0:
                self.changed.wait(min(left, LEASE_POLL_SECONDS))

    def leave(self) -> None:
        with self.changed:
            self.state.leave()
            self.changed.notify_all()

    def fail(self, error: BaseException) -> None:
        """Stops without releasing anything, since a shard may still be loaded. The shards move on expiry."""
        _log.error("the member of pool %s stops", self.pool, exc_info=error)
        with self.changed:
            self.failure = self.failure or error
            self.state.end()
            self.leave()

    def report(self, grant: Token, error: BaseException) -> None:
        """Tells the cluster that a load has failed."""
        if not self.home.is_here:
            return
        text = repr(error).encode(errors="replace").decode()[:200]
        report = v2.FailureReport(pool=self.pool, member_id=self.id, grant=_grants([grant])[0], error=text)
        try:
            self._gateways.run(
                self._gateways.calls.call("v2.Pools/ReportFailure", report, v2.FailureReported, self._interval)
            )
        except errors.EvenkeelError:
            with self.changed:
                self.changed.wait_for(
                    lambda: self.state.leaving or self.state.has_ended(now()), _UNREPORTED_FAILURE_SECONDS
                )

    def _call(self, method: str, request: Message, timeout: float, attempt: float) -> tuple[pb.Assignment, float]:
        if not self.home.is_here:
            # Under gevent these threads are greenlets, which live on in a forked child. This ends only the thread.
            sys.exit()
        steps = self._gateways.calls.retry(f"v1.Pools/{method}", request.SerializeToString(), timeout, attempt, None)
        response, sent = self._gateways.run(steps)
        return pb.Assignment.FromString(response), sent

    def _assign(self, assignment: pb.Assignment) -> None:
        keep, unload = ([Token(one.shard, one.token) for one in some] for some in (assignment.keep, assignment.unload))
        self.state.assign(assignment.revision, keep, unload)
        self.changed.notify_all()

    def _join(self, timeout: float) -> None:
        self._request.member_id = self.id
        assignment, sent = self._call("Join", self._request, timeout, min(_ATTEMPT_TIMEOUT_MAX, timeout / 2))
        self._interval = min(self._interval, assignment.heartbeat_ms / 1000)
        with self.changed:
            self.state.restart(sent + self._length)
            self._assign(assignment)
        spawn(self.pool, self._poll, self.id)

    def _run(self) -> None:
        try:
            while not self._send_heartbeats() and self._rejoin():
                pass
        except errors.EvenkeelError as error:
            self.fail(error)
        with self.changed:
            self._end(None)
            self.stopped = True
            self.changed.notify_all()

    def _end(self, timeout: float | None) -> bool:
        """Returns whether everything was unloaded in time."""
        with self.changed:
            self.state.end()
            self.changed.notify_all()
            return self.changed.wait_for(lambda: self.state.is_unloaded, timeout)

    def _heartbeat(
        self, member_id: str, released: set[Token], declined: set[Token], leaving: bool, timeout: float
    ) -> tuple[pb.Assignment, float]:
        request = pb.HeartbeatRequest(
            pool=self.pool, member_id=member_id, released=_grants(released), declined=_grants(declined), leaving=leaving
        )
        return self._call("Heartbeat", request, timeout, min(self._interval, _ATTEMPT_TIMEOUT_MAX))

    def _send_heartbeats(self) -> bool:
        """Returns `True` once the member has left, and `False` if its lease has ended."""
        state = self.state
        due = state.lease_end - self._length + self._interval
        released: set[Token] = set()
        leaving = False
        while True:
            with self.changed:
                while not (state.has_ended(now()) or now() >= due or _has_news(state, released, leaving)):
                    self.changed.wait(min(due, state.lease_end) - now())
                if state.has_ended(now()):
                    return False
                released = set(state.released)
                declined = set(state.declined)
                leaving = state.leaving
            try:
                assignment, sent = self._heartbeat(self.id, released, declined, leaving, state.lease_end - now())
            except (errors.MemberGone, *errors._PASSING):
                return False
            with self.changed:
                due = sent + self._interval
                state.renew(sent + self._length, now())
                state.declined -= declined
                self._assign(assignment)
                if leaving and not state.granted:
                    return True

    def _rejoin(self) -> bool:
        """Joins with a new id, even if a callback hangs. Returns `False` if the member is to stop."""
        was_evicted = now() < self.state.lease_end - self._interval
        if self._end(self._timeout) and not self.failure:
            withdrawn = self._withdraw_in_background(self.state.granted)
            # The shards of an evicted member are meant for the others, so they pass on before it joins again.
            if was_evicted:
                withdrawn.wait(self._interval)
        if self.state.leaving:
            return False
        self.id = secrets.token_hex(16)
        _log.warning("the lease in pool %s has ended; joining again", self.pool)
        while True:
            try:
                self._join(self._gateways.calls.timeout)
            except errors._PASSING as error:
                _log.warning("cannot join pool %s: %s", self.pool, error)
                if self.state.leaving:
                    self._withdraw_in_background(set())
                    return False
            else:
                return True

    def _poll(self, member_id: str) -> None:
        """Learns of new assignments between heartbeats. Those also deal with every error."""
        failures = 0
        timeout = _POLL_SECONDS + _ATTEMPT_TIMEOUT_MAX
        while True:
            with self.changed:
                if member_id != self.id or self.state.has_ended(now()):
                    return
                request = pb.AwaitAssignmentRequest(
                    pool=self.pool,
                    member_id=member_id,
                    after_revision=self.state.revision,
                    wait_ms=_POLL_SECONDS * 1000,
                )
            try:
                assignment, _ = self._call("AwaitAssignment", request, timeout, timeout)
            except errors.EvenkeelError as error:
                with self.changed:
                    if isinstance(error, errors.MemberGone) and request.member_id == self.id:
                        self._end(0)
                    self.changed.wait_for(lambda: self.stopped, backoff(failures))
                failures += 1
                continue
            failures = 0
            with self.changed:
                if request.member_id == self.id:
                    self._assign(assignment)


def _grants(grants: Iterable[Token]) -> list[pb.Grant]:
    return [pb.Grant(shard=shard, token=token) for shard, token in grants]


def _has_news(state: Membership, released: set[Token], leaving: bool) -> bool:
    """Whether there is more to say than the last heartbeat did."""
    return bool(state.declined or state.released - released) or state.leaving != leaving
