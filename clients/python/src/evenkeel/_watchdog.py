"""Ends a blocking wait that takes too long."""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from evenkeel._threads import spawn

_POLL_SECONDS = 0.5


class Watchdog:
    """Waits that follow each other share one thread, which ends soon after the last."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._is_running = False
        self._wait: tuple[float, Callable[[], object]] | None = None

    @contextmanager
    def limit(self, seconds: float, interrupt: Callable[[], object]) -> Iterator[None]:
        with self._lock:
            self._wait = (time.monotonic() + seconds, interrupt)
            if not self._is_running:
                spawn("watchdog", self._run)
                self._is_running = True
        try:
            yield
        finally:
            self._wait = None

    def _run(self) -> None:
        while True:
            time.sleep(_POLL_SECONDS)
            with self._lock:
                if not (wait := self._wait):
                    self._is_running = False
                    return
            if time.monotonic() >= wait[0]:
                wait[1]()
