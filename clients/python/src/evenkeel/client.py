"""The entry point: a client of one cluster."""

import os
import socket
from collections.abc import Sequence

from typing_extensions import Self

from evenkeel._gateways import Gateways, Tls
from evenkeel._store import Store
from evenkeel.lock import Lock
from evenkeel.member import Load, Member, Unload
from evenkeel.mirror import Mirror
from evenkeel.records import Cursor, Data, to_bytes
from evenkeel.v1 import pools_pb2, records_pb2
from evenkeel.watch import Watch, cursor_of_list


class Client(Store):
    """A client of one cluster. Threads may share it, and it keeps working on both sides of a fork.

    `gateways` are `HOST:PORT`, as a list or separated by commas; by default `EVENKEEL_GATEWAY`, or this machine.
    A call tries them in turn for `timeout` seconds, and gives a silent one `attempt_timeout` at first. A write is
    applied at most once, however often it is tried.
    """

    def __init__(
        self,
        gateways: str | Sequence[str] | None = None,
        *,
        tls: Tls | None = None,
        token: str | None = None,
        timeout: float = 15,
        attempt_timeout: float = 2,
    ) -> None:
        if gateways is None:
            gateways = os.environ.get("EVENKEEL_GATEWAY") or "127.0.0.1"
        addresses = gateways.split(",") if isinstance(gateways, str) else gateways
        super().__init__(Gateways(addresses, tls, token, timeout, attempt_timeout))

    def close(self) -> None:
        """Closes the connections. Leave pools and release locks first."""
        self._gateways.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def watch(self, prefix: Data = b"", *, after: Cursor | None = None) -> Watch:
        """Watches the keys that begin with `prefix`, from a cursor or else from now."""
        start = after or cursor_of_list(self.page(prefix, size=1).cursor)
        return Watch(self._gateways, to_bytes(prefix), start)

    def mirror(self, prefix: Data = b"") -> Mirror:
        """Returns a local copy of the records whose keys begin with `prefix`, once it is complete."""
        return Mirror(self, to_bytes(prefix))

    def join(
        self,
        pool: str,
        *,
        shards: int,
        load: Load,
        unload: Unload,
        name: str | None = None,
        info: str = "",
        timeout: float = 10,
        unload_time: float | None = None,
        automatic: bool = False,
        workers: int = 8,
    ) -> Member:
        """Joins a pool, and creates it if it is new.

        `load(grant)` and `unload(grant)` run on `workers` threads, and never at once for one shard. `unload`
        returns `False` to keep a shard, which counts only if `grant.may_decline`. An exception in either stops
        the member, and `Member.wait` raises it.

        The member expires `timeout` seconds after its last heartbeat. Its own lease ends `unload_time` earlier,
        by default a tenth of that. It then unloads everything and joins again, so all callbacks together must
        fit into that time. With `automatic`, the pool rebalances by itself.
        """
        unload_time = timeout / 10 if unload_time is None else unload_time
        if not 0 <= unload_time <= timeout / 2:
            raise ValueError(f"unload_time={unload_time}: it must be from 0 to half of timeout={timeout}")
        if workers < 1:
            raise ValueError(f"workers={workers}: at least one thread must run the callbacks")
        request = _join_request(pool, shards, name, timeout)
        request.info, request.automatic = info, automatic
        member = Member(self._gateways, request, load, unload, unload_time)
        member._start(workers)
        return member

    def lock(self, name: str, *, wait: float | None = None, timeout: float = 10, holder: str | None = None) -> Lock:
        """Returns once the lock is held, or raises `LockTimeout` after `wait` seconds.

        If this process dies, the lock passes on after `timeout` seconds.
        """
        return Lock(self._gateways, _join_request(name, 1, holder, timeout), wait)

    def _write(
        self, operations: list[records_pb2.BatchOperation], request_id: records_pb2.RequestId
    ) -> records_pb2.BatchResponse:
        request = records_pb2.BatchRequest(operations=operations, request_id=request_id)
        return self._gateways.call("Records/Batch", request, records_pb2.BatchResponse, writes=True)


def _join_request(pool: str, shards: int, name: str | None, timeout: float) -> pools_pb2.JoinRequest:
    # On the wire, 0 would ask for the default.
    if timeout < 0.001:
        raise ValueError(f"timeout={timeout}: it must be from 2 to 300 seconds")
    name = f"{socket.gethostname()}-{os.getpid()}" if name is None else name
    return pools_pb2.JoinRequest(pool=pool, shards=shards, name=name, timeout_ms=round(timeout * 1000))
