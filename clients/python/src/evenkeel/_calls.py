"""Calls and their retries, without I/O. The blocking and the asyncio client both carry these out."""

import math
import random
import sys
import time
from collections.abc import Callable, Generator
from concurrent.futures import Future
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from typing import Any, NamedTuple

import grpc
from google.protobuf.message import Message

from evenkeel import _tls_problem, errors
from evenkeel._gateway_choice import GatewayChoice, SearchBackoff
from evenkeel._process import Process, this_process
from evenkeel._request_ids import RequestIds
from evenkeel._settings import Settings
from evenkeel._status import CLOSED, TOO_LARGE, Status
from evenkeel._threads import run_into
from evenkeel.v1.records_pb2 import GetRequest
from evenkeel.v2.records_pb2 import ListResponse
from evenkeel.v3.records_pb2 import WriteRequest

# A larger write takes a stream on a connection of its own, since other requests would wait for it.
SMALL_BYTES_MAX = 64 << 10
# A batch beyond these is a single call. It may exceed the gateway's limits for a message, which would end a stream.
_STREAMED_BYTES_MAX = 4 << 20
_STREAMED_OPERATIONS_MAX = 100_000
# A request waits on a stream for at most this long, even if its call has no deadline.
_STREAMED_SECONDS_MAX = 3600
# A large request gets the time that it takes at this rate.
_BYTES_PER_SECOND_MIN = 512 << 10
# An attempt with a large record gets so many attempt timeouts. By default that is enough for 1 MiB at 1 Mbit/s.
_LARGE_RECORD_TIMEOUTS = 6
# However short a wait is, the cluster gets this long to say whether a lock is free.
_RESPONSE_SECONDS_MIN = 2
# Once a client has had so many attempts in flight, a renewal could wait too long behind its next burst.
_BUSY_ATTEMPTS = 16
_RENEWALS = ("v3.Records/Renew", "v1.Pools/Heartbeat")
# Tells an isolated gateway to leave the connection open.
RECONNECTS = (("evenkeel-reconnects", "true"),)
_HEADERS = {
    "v1.Pools/Join": (("evenkeel-confirms-offers", "true"),),
    "v1.Pools/WatchPool": (("evenkeel-progress", "true"),),
    "v3.Requests/Stream": (("evenkeel-progress", "true"),),
}
_CLOCK = getattr(time, "CLOCK_MONOTONIC" if sys.platform == "darwin" else "CLOCK_BOOTTIME", None)
# Monotonic seconds. They include the time that the machine was suspended, as a lease needs.
now: Callable[[], float] = time.monotonic if _CLOCK is None else partial(time.clock_gettime, _CLOCK)
# Timers stop during a suspend, so a thread that waits for the end of a lease reads the clock this often.
LEASE_POLL_SECONDS = 1


def backoff(failures: int) -> float:
    """How long to wait after so many failures in a row."""
    return random.uniform(0.5, 1) * min(0.02 * 2.0 ** min(failures, 6), 1)


class Wait:
    """How long a caller waits for a lock; `None` for ever."""

    def __init__(self, seconds: float | None) -> None:
        self._seconds = seconds
        self._until = math.inf if seconds is None else now() + seconds

    def left(self) -> float | None:
        return None if self._until == math.inf else max(self._until - now(), 0)

    def at_most(self, seconds: float) -> float:
        return min(max(self._until - now(), 0), seconds)

    def for_call(self) -> float:
        """A single try sets no time limit, so its calls get the client's timeout."""
        if self._seconds == 0:
            return math.inf
        return max(self._until + _RESPONSE_SECONDS_MIN - now(), 0.001)

    def timed_out(self, lock: object) -> errors.LockTimeout:
        return errors.LockTimeout(
            f"the lock {lock} is still held after {self._seconds} s; wait longer, or release it if this program holds it"
        )


class Purpose(Enum):
    """What a connection carries."""

    CALLS = auto()
    # A proxy may limit the streams of a connection, and watches keep theirs.
    WATCHES = auto()
    # Only those of a client whose calls could hold them up.
    RENEWALS = auto()
    LARGE_WRITES = auto()


class Route(NamedTuple):
    """One of the connections to a gateway."""

    gateway: int
    purpose: Purpose = Purpose.CALLS


@dataclass(eq=False, slots=True)
class Attempt:
    """One request to one gateway. Its result is the encoded response, or a `Status`."""

    gateway: int
    path: str
    request: bytes
    timeout: float | None
    metadata: tuple[tuple[str, str], ...]
    identity: object
    purpose: Purpose = Purpose.CALLS
    # Whether a single call ends early if a shared stream finds its gateway silent.
    is_watched: bool = False
    # Whether a watch has had its first response.
    is_answered: bool = False

    # Its form on a shared stream, if it goes there. Its result is then `None` if it needs a single call after all.
    streamed: GetRequest | WriteRequest | None = None
    # On a stream it waits until then, whatever its timeout.
    deadline: float = math.inf
    # How many gateways have turned the call away in this round. The lane chooses the gateway, and sets it afterwards.
    offset: int = 0
    # It was also sent on a stream that has ended without its response.
    was_lost: bool = False
    # It has ended in its lane's queue.
    is_unsent: bool = False
    # Replaces the stream that has responded with an error.
    replace_stream: Callable[[], None] | None = None

    @property
    def route(self) -> Route:
        return Route(self.gateway, self.purpose)

    @property
    def is_long_poll(self) -> bool:
        return self.path.endswith("AwaitAssignment")


@dataclass(eq=False)
class Doubt:
    """What the attempts of one write may have done. It outlives a call that is abandoned."""

    # When the first attempt was sent that may have been applied.
    since: float | None = None


# Yields attempts to make, functions that block and raise nothing, and seconds to sleep.
type Steps[T] = Generator[Attempt | Callable[[], None] | float, Any, T]


def blocking[T](work: Callable[[], T]) -> Steps[T]:
    """Lets the asyncio client run `work` in a thread. That goes on if the call is cancelled."""
    done: Future[T] = Future()
    yield partial(run_into, done, work)
    return done.result()


class Calls:
    def __init__(self, settings: Settings, timeout: float, attempt_timeout: float) -> None:
        if timeout <= 0 or attempt_timeout <= 0:
            raise ValueError("timeout and attempt_timeout must be above 0 seconds")
        self.settings = settings
        self.timeout = timeout
        self.attempt_timeout = attempt_timeout
        self.choice = GatewayChoice(len(settings.addresses))
        self.search_backoffs = [SearchBackoff() for _ in settings.addresses]
        self._in_flight: set[Attempt] = set()
        # Set for good once the client has been busy, or has listed. On a slow link, a page would hold up renewals
        # for seconds.
        self._separates_renewals = False
        self._request_ids: dict[Process, RequestIds] = {}

    def request_ids(self) -> RequestIds:
        """A forked child has its own."""
        process = this_process()
        return self._request_ids.get(process) or self._request_ids.setdefault(process, RequestIds(process.idle_ids))

    def call[Response: Message](
        self,
        method: str,
        request: Message,
        response: type[Response],
        timeout: float | None = None,
        *,
        doubt: Doubt | None = None,
        streamed: GetRequest | WriteRequest | None = None,
    ) -> Steps[Response]:
        """A write has a `doubt`. A get or a write has a `streamed` form."""
        timeout = self.timeout if timeout is None else min(timeout, self.timeout)
        attempt_timeout = min(self.attempt_timeout, timeout / 2)
        encoded = request.SerializeToString()
        has_too_many = isinstance(streamed, WriteRequest) and len(streamed.operations) > _STREAMED_OPERATIONS_MAX
        if has_too_many or len(encoded) > _STREAMED_BYTES_MAX:
            streamed = None
        result, _ = yield from self.retry(method, encoded, timeout, attempt_timeout, doubt, streamed)
        return response.FromString(result)

    def page(self, request: Message, pace: str) -> Steps[ListResponse]:
        """`pace` tells the gateway how to size it: "start" small, or "continue" as the last page got through."""
        method = "v3.Records/List"
        encoded = request.SerializeToString()
        deadline = now() + self.timeout
        attempt_timeout = min(self.attempt_timeout, self.timeout / 2)
        result, _ = yield from self.retry(method, encoded, self.timeout, attempt_timeout, None, pace=pace)
        page = ListResponse.FromString(result)
        if page.records or not page.next_page_token:
            return page
        result, _ = yield from self.retry(method, encoded, deadline - now(), attempt_timeout, None, pace="large")
        return ListResponse.FromString(result)

    def retry(
        self,
        method: str,
        encoded: bytes,
        timeout: float,
        attempt_timeout: float,
        doubt: Doubt | None,
        streamed: GetRequest | WriteRequest | None = None,
        pace: str = "",
    ) -> Steps[tuple[bytes, float]]:
        """Returns the encoded response, and when the attempt that got it was sent."""
        deadline = now() + timeout
        first_wait = max(attempt_timeout, min(len(encoded) / _BYTES_PER_SECOND_MIN, timeout / 2))
        first_gateway = self.choice.current
        gateway = first_gateway
        gateway_count = len(self.settings.addresses)
        failures = 0
        cause = None
        # With a large record, the first attempt waits this long, even if the gateway seems silent.
        silence = _LARGE_RECORD_TIMEOUTS * attempt_timeout if pace == "large" else 0
        writes = doubt is not None
        doubt = doubt or Doubt()
        tls_problems: dict[int, str] = {}
        while True:
            sent = now()
            earlier = doubt.since
            # A response may only be late, and a retry adds to the load. So attempts get longer.
            wait = max(min(max(first_wait, silence), deadline - sent), 0.001)
            attempt = self.attempt(gateway, method, encoded, wait)
            # Only once, so that a wrong verdict cannot keep a call from succeeding.
            attempt.is_watched = not silence and not attempt.is_long_poll and len(encoded) <= SMALL_BYTES_MAX
            attempt.streamed = streamed
            attempt.deadline = min(deadline, sent + _STREAMED_SECONDS_MAX)
            attempt.offset = failures % gateway_count
            if pace:
                attempt.metadata += (("evenkeel-pace", "start" if silence and pace == "continue" else pace),)
            # A new connection may be refused, so every other round of the gateways uses the usual ones.
            if self._separates_renewals and method in _RENEWALS and failures // gateway_count % 2 == 0:
                attempt.purpose = Purpose.RENEWALS
            if writes and earlier is None:
                doubt.since = sent
            try:
                result, streamed = yield from self._await(attempt, sent)
            finally:
                # Also if the caller has given up.
                if attempt.is_unsent and not attempt.was_lost:
                    doubt.since = earlier
            gateway = attempt.gateway
            if not failures:
                first_gateway = gateway
            if not isinstance(result, Status):
                self.choice.succeeded(gateway, first_gateway, now())
                return result, sent
            status = result
            address = self.settings.addresses[gateway]
            if status.is_verdict and not status.is_unsent:
                # A leader that has the request id gives the outcome of an earlier attempt. Other refusals do not.
                doubt.since = None
            elif (status is CLOSED or status.did_nothing) and not attempt.was_lost:
                doubt.since = earlier
            if status is CLOSED:
                raise _given_up(status, doubt, f"{method} has ended")
            is_timeout = status.code == grpc.StatusCode.DEADLINE_EXCEEDED
            if is_timeout:
                silence += now() - sent
            # An attempt that the deadline has cut short says less than the one before.
            was_cut_short = is_timeout and deadline - sent < first_wait
            if not cause or not was_cut_short:
                cause = status, address
            if not self.may_pass(attempt, status) and doubt.since is None:
                raise status.refusal()
            if problem := (yield from self._tls_problem(status, address, min(attempt_timeout, deadline - now()))):
                tls_problems[gateway] = f"cannot connect to {address}: {problem}"
                # A client that has worked before may be in the middle of a rotation.
                if len(tls_problems) == gateway_count and not self.choice.has_succeeded and doubt.since is None:
                    raise errors.Unavailable(tls_problems[gateway])
            self._note_failure(attempt, sent)
            gateway = self.choice.following(gateway)
            failures += 1
            untried = failures < gateway_count and not status.is_overload
            pause = 0 if untried else max(backoff(failures), status.retry_after or 0)
            if now() + pause >= deadline:
                causes = [*tls_problems.values(), f"{method} failed for {timeout:g} s, last at {cause[1]}"]
                raise _given_up(cause[0], doubt, "; ".join(causes))
            yield pause

    def may_be_about_tls(self, status: Status) -> bool:
        """Whether a failure to connect shows a problem with TLS, or is worth a probe for one."""
        if status.reason:
            return False
        if self.settings.pem:
            return _tls_problem.explain(status.message) is not None
        return not self.choice.has_succeeded and "Socket closed" in status.message

    def _tls_problem(self, status: Status, address: str, timeout: float) -> Steps[str | None]:
        if not status.did_nothing or not self.may_be_about_tls(status):
            return None
        if self.settings.pem:
            return _tls_problem.explain(status.message)
        probe = partial(_tls_problem.accepts_only_tls, address, timeout)
        return _tls_problem.ONLY_TLS if timeout > 0 and (yield from blocking(probe)) else None

    def _await(self, attempt: Attempt, sent: float) -> Steps[tuple[bytes | Status, GetRequest | WriteRequest | None]]:
        """Returns the result, and the streamed form for the call's next attempt."""
        self._in_flight.add(attempt)
        if len(self._in_flight) >= _BUSY_ATTEMPTS:
            self._separates_renewals = True
        streamed = attempt.streamed
        try:
            result: bytes | Status | None = yield attempt
            if result is not None and result is not TOO_LARGE:
                return result, streamed
            attempt.streamed = None
            attempt.timeout = max(min(attempt.timeout or math.inf, attempt.deadline - now()), 0.001)
            return (yield attempt), None if result is TOO_LARGE else streamed
        except GeneratorExit:
            # A caller whose own timeout is shorter than the attempt's would stay with a silent gateway for ever.
            if attempt.streamed is None:
                self.choice.failed(attempt.gateway, sent, now())
            raise
        finally:
            self._in_flight.discard(attempt)

    def _note_failure(self, attempt: Attempt, sent: float) -> None:
        """If a stream has not responded, its lane decides whether to leave the gateway."""
        if attempt.streamed is None:
            self.choice.failed(attempt.gateway, sent, now())
        elif attempt.replace_stream and self.choice.failed(attempt.gateway, sent, now()):
            attempt.replace_stream()

    def attempt(self, gateway: int, method: str, request: bytes, timeout: float | None) -> Attempt:
        self.settings.reload()
        identity = self.settings.identity
        if method.endswith("/List"):
            self._separates_renewals = True
        metadata = self.settings.metadata + RECONNECTS + _HEADERS.get(method, ())
        return Attempt(gateway, f"/evenkeel.{method}", request, timeout, metadata, identity)

    def may_pass(self, attempt: Attempt, status: Status) -> bool:
        if status.code == grpc.StatusCode.UNAUTHENTICATED and self.settings.is_rotating(attempt.identity):
            return True
        return status.may_pass


def _given_up(last: Status, doubt: Doubt, what: str) -> errors.EvenkeelError:
    cause = f"{what}: {last.message or last.code.name}"
    if doubt.since is not None:
        return errors.OutcomeUnknown(f"{cause}; it may have been applied, so read the record")
    if last is CLOSED:
        return errors.Closed(last.message)
    return last.refusal() if last.is_overload else errors.Unavailable(cause)
