"""Lets any event loop use the blocking client's stream. That takes no thread for a call, and leaves no task in the loop."""

import asyncio
import weakref
from collections import deque
from contextlib import suppress
from functools import partial

from evenkeel._calls import Attempt, now
from evenkeel._gateways import Gateways
from evenkeel._request_stream import Outcome
from evenkeel._threads import may_keep_threads
from evenkeel.aio._handles import wake


class _Wakeups:
    """Wakes a loop once for all responses of a message, because each wakeup from a thread is a system call."""

    def __init__(self) -> None:
        self._due: deque[asyncio.Future[None]] = deque()
        self._is_scheduled = False

    def add(self, done: asyncio.Future[None]) -> None:
        """Any thread may call this."""
        self._due.append(done)
        if not self._is_scheduled:
            self._is_scheduled = True
            # The loop may be closed.
            with suppress(RuntimeError):
                done.get_loop().call_soon_threadsafe(self._run)

    def _run(self) -> None:
        self._is_scheduled = False
        while self._due:
            wake(self._due.popleft())


# An entry lasts while a request or the loop's own queue refers to it.
_wakeups: weakref.WeakValueDictionary[asyncio.AbstractEventLoop, _Wakeups] = weakref.WeakValueDictionary()


async def exchange_across_threads(blocking: Gateways, attempt: Attempt) -> Outcome:
    streams = blocking.streams
    streams.connections.admit()
    loop = asyncio.get_running_loop()
    done: asyncio.Future[None] = loop.create_future()
    wakeups = _wakeups.get(loop) or _wakeups.setdefault(loop, _Wakeups())
    if not may_keep_threads() or not (queued := streams.enqueue(attempt, partial(wakeups.add, done))):
        return None
    timer = loop.call_later(attempt.deadline - now(), wake, done)
    try:
        await done
    finally:
        timer.cancel()
        outcome = streams.finish(attempt, *queued)
    return outcome
