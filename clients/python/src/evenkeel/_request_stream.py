"""One shared stream, its requests, and the queue in which they wait for it. No I/O and no clock."""

import math
from collections import OrderedDict, deque
from collections.abc import Callable
from dataclasses import dataclass
from itertools import islice, takewhile

from evenkeel._status import DISCONNECTED, TOO_LARGE, Status
from evenkeel.v1.records_pb2 import CONSISTENCY_STALE, GetRequest
from evenkeel.v3 import records_pb2 as v3

# No request has this tag, so an empty request with it withdraws nothing.
CHECK_TAG = 0
# A message takes no further request once it has this size. What is left in the queue is certainly unsent.
_MESSAGE_BYTES_MAX = 64 << 10
# About what a request's tag, timeout and framing add to a message.
ENVELOPE_BYTES = 16
_EMPTY_TIMEOUT_MS = 1000
# The window of a gateway that names none.
_WINDOW_DEFAULT = 2048
# So many gets may leave before their stream is open, and has named its window.
_EARLY_GETS_MAX = 16
# In a backlog, a request is sent only if it has this long left, plus three times what the last one took.
_SECONDS_LEFT_MIN = 0.25
# A stream's clock counts at most this much between two messages.
_GAP_SECONDS_MAX = 0.3

# An encoded response, or a failure. `None` asks for a single call within the same attempt.
type Outcome = bytes | Status | None


def is_too_late(began: float, deadline: float, now: float, latency: float) -> bool:
    """Whether a request would probably time out with an unknown outcome, and delay others that need not."""
    return deadline - now < min((deadline - began) * 3 / 4, _SECONDS_LEFT_MIN + 3 * latency)


@dataclass(eq=False, slots=True)
class Request:
    """One attempt of a get or a write. Until it is done, it is in its lane's queue or waits on one stream."""

    body: GetRequest | v3.WriteRequest
    size: int
    began: float
    deadline: float
    # Tells its caller that it is done.
    wake: Callable[[], object]
    stream: RequestStream | None = None
    tag: int = CHECK_TAG
    # By its stream's clock.
    sent_at: float = 0
    # It was sent on a stream that has ended without its response, and may have been applied.
    was_lost: bool = False
    # Its outcome is a response, rather than a failure of its lane.
    is_answered: bool = False
    # Where its outcome is from, if from any gateway.
    gateway: int | None = None
    outcome: Outcome = None
    # Set last, so its caller can read the other fields without a lock.
    is_done: bool = False

    @property
    def is_stale(self) -> bool:
        return isinstance(self.body, GetRequest) and self.body.consistency == CONSISTENCY_STALE

    def encode(self, tag: int, message: v3.StreamedRequests, now: float, *, is_alone: bool) -> None:
        sent = message.requests.add()
        sent.tag = tag
        # The gateway should give up first, since only it can tell that nothing was written.
        sent.timeout_ms = max(int((self.deadline - now) * 900), 1)
        # On a slow link, a large response looks like silence. So it gets one try.
        if is_alone and not self.was_lost:
            sent.any_size = True
        if isinstance(body := self.body, GetRequest):
            sent.get.CopyFrom(body)
            return
        sent.operations.extend(body.operations)
        sent.request_id.CopyFrom(body.request_id)
        if body.HasField("fence"):
            sent.fence.CopyFrom(body.fence)

    def finish(self, outcome: Outcome, gateway: int | None = None) -> None:
        self.outcome = outcome
        self.gateway = gateway
        self.is_done = True
        self.wake()


class RequestQueue:
    """The requests that no stream has, oldest first."""

    def __init__(self) -> None:
        self.requests: OrderedDict[Request, None] = OrderedDict()
        self.size = 0

    def push(self, request: Request) -> None:
        self.requests[request] = None
        self.size += request.size

    def pop(self) -> Request:
        request, _ = self.requests.popitem(last=False)
        self.size -= request.size
        return request

    def remove(self, request: Request) -> None:
        if request in self.requests:
            del self.requests[request]
            self.size -= request.size

    def take_back(self, stream: RequestStream) -> None:
        """Puts the requests of a stream that has ended before all others, in the order in which they were sent.

        They are in doubt, whatever has ended it: grpcio drops the unread messages of a call that ends with an error.
        """
        while stream.waiting:
            _, request = stream.waiting.popitem()
            request.stream = None
            request.was_lost = True
            self.push(request)
            self.requests.move_to_end(request, last=False)

    def finish(self, outcome: Outcome, gateway: int | None = None, *, only_stale: bool = False) -> None:
        for request in [request for request in self.requests if not only_stale or request.is_stale]:
            self.remove(request)
            request.finish(outcome, gateway)


class RequestStream:
    """The state of one call of `Requests.Stream`."""

    def __init__(self, gateway: int, now: float) -> None:
        self.gateway = gateway
        self.identity: object = None
        # Tells its sender, which has got no message from `take`, to ask again.
        self.wake: Callable[[], object] = lambda: None
        self._is_sender_idle = False
        # It has had a message, so requests and responses both get through.
        self.is_open = False
        self.is_closed = False
        # Where the lane belonged when it opened.
        self.home = gateway
        self.replace_at = math.inf

        # The requests that were sent and whose callers still wait, by tag and in that order.
        self.waiting: dict[int, Request] = {}
        self._last_tag = CHECK_TAG
        # The gets that it has sent before it was open, by tag.
        self._early: dict[int, Request] = {}
        # The tags of the empty requests with which the next message begins.
        self._empty_tags = deque([CHECK_TAG])
        self._window = _WINDOW_DEFAULT
        # How long the last request took.
        self.latency = 0.0
        # When it had its last message, and what its clock showed then.
        self._heard_at = now
        self._heard_for = 0.0

        # When it first sent something since its last message.
        self._asked_at: float | None = now
        # No request was waiting then, so the next message shows the round trip.
        self._was_idle = True
        # For how long it has owed a message. It grows by ticks, so a stall of this process does not count.
        self.silence_ms = 0
        # Its silence when another stream had a message although this one was silent.
        self.overtaken_at_ms: int | None = None

    @property
    def owes(self) -> bool:
        """Whether a gateway that lives would send a message soon."""
        return self._asked_at is not None or bool(self.waiting)

    def notify(self) -> None:
        if self._is_sender_idle:
            self._is_sender_idle = False
            self.wake()

    def ask(self, tag: int, now: float) -> None:
        """Sends an empty request, which withdraws the one that has its tag."""
        self._note_asked(now)
        self._empty_tags.append(tag)
        self.notify()

    def take(self, queue: RequestQueue | None, now: float) -> v3.StreamedRequests | None:
        """The next message, whose requests count as sent from now on. Without a queue it takes no new ones.

        Withdrawals come first, so that none is overtaken by its caller's next write.
        """
        if not self._empty_tags and not (queue and queue.requests):
            self._is_sender_idle = True
            return None
        message = v3.StreamedRequests()
        size = 0
        while self._empty_tags and size < _MESSAGE_BYTES_MAX:
            message.requests.add(tag=self._empty_tags.popleft(), timeout_ms=_EMPTY_TIMEOUT_MS)
            size += ENVELOPE_BYTES
        while queue and queue.requests and len(self.waiting) < self._window and size < _MESSAGE_BYTES_MAX:
            request = queue.pop()
            is_backlog = len(queue.requests) >= self._window - len(self.waiting) or queue.size > _MESSAGE_BYTES_MAX
            is_late = is_backlog and is_too_late(request.began, request.deadline, now, self.latency)
            if is_late or now >= request.deadline:
                # Its caller waits for its deadline.
                continue
            self._send(request, message, now, is_alone=not queue.requests and not self.waiting)
            size += request.size
        self._is_sender_idle = not size
        return message if size else None

    def add_early_gets(self, queue: RequestQueue, message: v3.StreamedRequests, now: float) -> None:
        """Adds the gets at the front of the queue, to save them the round trip in which the stream opens.

        They stay in the queue, so nothing changes for them if it is refused, or if another stream opens first.
        """
        if self.is_open or self._early:
            return
        gets = takewhile(lambda request: isinstance(request.body, GetRequest), queue.requests)
        for get in islice(gets, _EARLY_GETS_MAX):
            self._last_tag += 1
            self._early[self._last_tag] = get
            get.encode(self._last_tag, message, now, is_alone=len(queue.requests) == 1)

    def claim_early_gets(self, queue: RequestQueue) -> None:
        """Makes the early gets that are still in the queue wait on this stream."""
        for tag, get in self._early.items():
            if get in queue.requests:
                queue.remove(get)
                get.stream, get.tag, get.sent_at = self, tag, 0
                self.waiting[tag] = get
        self._early.clear()

    def receive(self, message: v3.StreamedResponses, now: float) -> float | None:
        """Hands the responses to their callers. Returns the round trip, if the message shows that."""
        round_trip = now - self._asked_at if self._asked_at is not None and self._was_idle else None
        self.is_open = True
        self._heard_for, self._heard_at = self._clock(now), now
        self._asked_at = None
        self.silence_ms = 0
        self.overtaken_at_ms = None
        self._window = message.window or _WINDOW_DEFAULT
        for response in message.responses:
            # Nobody waits for the response to an empty request.
            if request := self.waiting.pop(response.tag, None):
                self.latency = self._heard_for - request.sent_at
                request.is_answered = True
                request.finish(_outcome(response), self.gateway)
        return round_trip

    def _clock(self, now: float) -> float:
        """Stands still while the stream is silent. An outage or a stall says nothing about the next request's latency."""
        return self._heard_for + min(now - self._heard_at, _GAP_SECONDS_MAX)

    def _note_asked(self, now: float) -> None:
        if self._asked_at is None:
            self._was_idle = not self.waiting
            self._asked_at = now

    def _send(self, request: Request, message: v3.StreamedRequests, now: float, *, is_alone: bool) -> None:
        self._note_asked(now)
        self._last_tag += 1
        self.waiting[self._last_tag] = request
        request.stream = self
        request.tag = self._last_tag
        request.sent_at = self._clock(now)
        request.encode(request.tag, message, now, is_alone=is_alone)


def _outcome(response: v3.StreamedResponse) -> Outcome:
    match response.WhichOneof("result"):
        case "found":
            return response.found.SerializeToString()
        case "written":
            return response.written.SerializeToString()
        case "error":
            return Status.of_streamed(response.error)
        case "too_large":
            return TOO_LARGE
    # A response that this client does not understand leaves a write in doubt.
    return DISCONNECTED
