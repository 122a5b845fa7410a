"""Lets a user make five requests an hour, however many servers they reach: `rate_limiter.py USER`."""

import sys

import evenkeel

REQUESTS_MAX = 5
WINDOW_SECONDS = 3600


def is_allowed(client: evenkeel.Client, user: str) -> bool:
    # The first request creates the counter, and its expiry ends the window.
    return client.increment(f"requests/{user}", ttl=WINDOW_SECONDS) <= REQUESTS_MAX


if __name__ == "__main__":
    with evenkeel.Client() as shared:
        for _ in range(4):
            print("allowed" if is_allowed(shared, sys.argv[1]) else "refused")
