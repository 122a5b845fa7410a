"""Every use of grpcio's private names. Only programs under gevent need them, and only those are refused without.

After `init_gevent`, grpcio counts channels, and keeps a thread waiting while there are any. A child that was forked
during that wait hangs when it exits. The thread only runs call credentials, which we do not use. So our channels go
uncounted, and grpcio has no public way to ask for that.

- `cygrpc.g_gevent_activated` says whether grpcio counts. We turn it off while we create a channel.
- `channel.close` would lower the count. It yields to other greenlets, so we cannot turn the flag off around it.
  We take its other steps ourselves, with `channel._channel.close`, `cygrpc.StatusCode.cancelled` and
  `cygrpc.fork_unregister_channel`.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from operator import attrgetter
from typing import Any

import grpc

from evenkeel import errors
from evenkeel._threads import is_under_gevent

_CYGRPC = "grpc._cython.cygrpc"


@contextmanager
def uncounted_channels() -> Iterator[None]:
    """Surrounds the creation of channels, which must not yield to other greenlets."""
    if not (cygrpc := _counting_cygrpc()):
        yield
        return
    cygrpc.g_gevent_activated = False
    try:
        yield
    finally:
        cygrpc.g_gevent_activated = True


def check_channel(channel: grpc.Channel) -> None:
    """Raises unless `close_channel` can close such a channel."""
    if _uses_gevent():
        _require(channel, "Channel", "_channel.close")


def close_channel(channel: Any) -> None:
    if cygrpc := _counting_cygrpc():
        channel._channel.close(cygrpc.StatusCode.cancelled, "Channel closed!")
        cygrpc.fork_unregister_channel(channel)
    else:
        channel.close()


def _uses_gevent() -> bool:
    """Whether `init_gevent` may have been called."""
    return is_under_gevent() and "grpc.experimental.gevent" in sys.modules


def _counting_cygrpc() -> Any:
    """Returns the module if grpcio counts channels, and otherwise `None`."""
    if not _uses_gevent():
        return None
    cygrpc: Any = sys.modules.get(_CYGRPC)
    for name in ("g_gevent_activated", "StatusCode.cancelled", "fork_unregister_channel"):
        _require(cygrpc, _CYGRPC, name)
    return cygrpc if cygrpc.g_gevent_activated else None


def _require(owner: object, owner_name: str, name: str) -> None:
    try:
        attrgetter(name)(owner)
    except AttributeError:
        raise errors.EvenkeelError(
            f"under gevent the client needs {owner_name}.{name}, which grpcio {grpc.__version__} lacks; "
            "install an earlier grpcio or a later client, or use threads"
        ) from None
