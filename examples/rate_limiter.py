"""Lets a user make five requests in each hour, however many servers they reach: `rate_limiter.py USER`."""

import sys
import time

import evenkeel

REQUESTS_MAX = 5
WINDOW_SECONDS = 3600


def is_allowed(client: evenkeel.Client, user: str) -> bool:
    # Each window has its own counter, so it ends on time by this server's clock. Expiry is late, and only cleans up.
    window = int(time.time() // WINDOW_SECONDS)
    return client.increment(f"requests/{user}/{window}", ttl=2 * WINDOW_SECONDS + 1) <= REQUESTS_MAX


if __name__ == "__main__":
    with evenkeel.Client() as shared:
        for _ in range(4):
            print("allowed" if is_allowed(shared, sys.argv[1]) else "refused")
