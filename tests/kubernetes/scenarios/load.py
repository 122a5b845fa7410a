"""Clients that write new keys and read them back, through the gateways' Service."""

import itertools
import threading
import time
import uuid

from waiting import equal, eventually

WRITERS = 2
# Leaves most of a small machine to the cluster.
PAUSE_SECONDS = 0.1


class Load:
    """Runs during a `with` block, and fails at its end if any request has failed."""

    def __init__(self, gateway, acknowledged):
        self.gateway = gateway
        self.acknowledged = acknowledged
        self.failures = []
        self.seconds = []
        self.stopping = threading.Event()
        self.writers = [threading.Thread(target=self._write, daemon=True) for _ in range(WRITERS)]

    def __enter__(self):
        for writer in self.writers:
            writer.start()
        self.progress()
        return self

    def __exit__(self, error, *_):
        if error is None:
            self.progress()
        self.stopping.set()
        for writer in self.writers:
            writer.join()
        assert not self.failures, f"{len(self.failures)} requests failed:\n" + "\n".join(self.failures[:20])

    def __str__(self):
        return f"{len(self.seconds)} requests, {len(self.failures)} failed, the slowest took {max(self.seconds):.1f} s"

    def progress(self):
        """Waits for enough further writes to reach every partition."""
        wanted = len(self.acknowledged) + 50
        eventually(lambda: equal(len(self.acknowledged) >= wanted or bool(self.failures), True))

    def _write(self):
        writer = uuid.uuid4().hex[:8]
        for number in itertools.count():
            if self.stopping.wait(PAUSE_SECONDS):
                return
            key, value = f"{writer}/{number}", uuid.uuid4().hex
            try:
                self._timed("PUT", key, value)
                self.acknowledged[key] = value
                equal(self._timed("GET", key), value)
            except (AssertionError, OSError) as error:
                self.failures.append(f"{time.strftime('%X')} {key}: {error!r}")

    def _timed(self, method, key, value=None):
        began = time.monotonic()
        try:
            return self.gateway.call(method, f"/v2/records/{key}", value)
        finally:
            self.seconds.append(time.monotonic() - began)
