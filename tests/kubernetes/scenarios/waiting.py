"""Waits for conditions. The deadline allows for an unoptimised binary on a busy machine."""

import time

DEADLINE_SECONDS = 600


def eventually(check):
    """Repeats `check` until it neither fails an assertion nor loses its connection, and returns its result."""
    deadline = time.monotonic() + DEADLINE_SECONDS
    while True:
        try:
            return check()
        except (AssertionError, OSError):
            if time.monotonic() > deadline:
                raise
        time.sleep(0.5)


def equal(found, expected):
    assert found == expected, f"expected {expected}, found {found}"
