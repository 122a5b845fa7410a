"""Lets the threads that wait for the same thing do so one at a time."""

import threading
from collections import deque
from collections.abc import Hashable, Iterator
from contextlib import contextmanager


class WaitQueues:
    def __init__(self) -> None:
        self._lock = threading.Lock()
        # None of them is empty.
        self._queues: dict[Hashable, deque[threading.Event]] = {}

    @contextmanager
    def joined(self, name: Hashable, is_first: threading.Event) -> Iterator[None]:
        """Keeps a place in the queue of this name, and sets `is_first` once all earlier places are given up."""
        with self._lock:
            queue = self._queues.setdefault(name, deque())
            queue.append(is_first)
            queue[0].set()
        try:
            yield
        finally:
            with self._lock:
                queue.remove(is_first)
                if queue:
                    queue[0].set()
                else:
                    del self._queues[name]
