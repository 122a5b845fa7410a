"""What every handle for asyncio has in common."""

import asyncio
import functools
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Generator
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, Self

from evenkeel._home import Lost
from evenkeel._threads import run_into, spawn


class Handle(ABC):
    @abstractmethod
    async def close(self) -> None: ...

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class Opening[H: Handle](Coroutine[Any, Any, H]):
    """A coroutine that returns a handle, and that `async with` also takes as it is."""

    def __init__(self, opening: Coroutine[Any, Any, H]) -> None:
        self._opening = opening

    def __await__(self) -> Generator[Any, None, H]:
        return self._opening.__await__()

    def send(self, value: Any) -> Any:
        return self._opening.send(value)

    def throw(self, *error: Any) -> Any:
        return self._opening.throw(*error)

    def close(self) -> None:
        self._opening.close()

    async def __aenter__(self) -> H:
        self._handle = await self._opening
        return self._handle

    async def __aexit__(self, *_: object) -> None:
        await self._handle.close()


def opens[**P, H: Handle](method: Callable[P, Coroutine[Any, Any, H]]) -> Callable[P, Opening[H]]:
    return functools.wraps(method)(lambda *args, **kwargs: Opening(method(*args, **kwargs)))


class LoopLost(asyncio.Event):
    """Follows a thread's event. `is_set` is right even if the loop has been blocked."""

    def __init__(self, source: Lost) -> None:
        super().__init__()
        self._source = source
        loop = asyncio.get_running_loop()

        def forward() -> None:
            # The loop may be closed.
            with suppress(RuntimeError):
                loop.call_soon_threadsafe(self.set)

        source.listen(forward)

    def is_set(self) -> bool:
        return super().is_set() or self._source.is_set()


def wake(done: asyncio.Future[None]) -> bool:
    """Returns whether somebody was still waiting."""
    if is_waiting := not done.done():
        done.set_result(None)
    return is_waiting


async def in_thread[T](work: Callable[[], T], abandon: Callable[[], object]) -> T:
    """Not in the loop's executor, which waiters would fill. A cancellation calls `abandon`, which must not block."""
    done: Future[T] = Future()
    done.set_running_or_notify_cancel()
    spawn("waiter", run_into, done, work)
    try:
        return await asyncio.wrap_future(done)
    except asyncio.CancelledError:
        abandon()
        raise
