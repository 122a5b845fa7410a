"""When to look for another gateway behind the same address. No I/O.

A search goes on for as long as the gateway is isolated. The old connection stays until a new one leads to a gateway that
serves: without a majority, a load balancer may accept no new connections, and stale reads need the old one.
"""

import random
from collections.abc import Iterator

CHECK = "/grpc.health.v1.Health/Check"
CHECK_SECONDS = 2
# A connection counts as silent if it leaves two such short checks unanswered, while a new one works.
SILENCE_SECONDS = 0.4
# Its responses, encoded.
SERVING, NOT_SERVING = b"\x08\x01", b"\x08\x02"
# Failed calls start at most one search in this time.
INTERVAL_SECONDS = 1
# Tells an isolated gateway to leave the connection open.
HEADERS = (("evenkeel-reconnects", "true"),)
# A name may have several addresses, of which the first leads to the same gateway again.
SHUFFLE = ("grpc.service_config", '{"loadBalancingConfig": [{"pick_first": {"shuffleAddressList": true}}]}')


def pauses() -> Iterator[float]:
    """The seconds between two new connections."""
    pause = 0.25
    while True:
        yield pause * random.uniform(0.75, 1.25)
        pause = min(2 * pause, 4)
