"""The entry point: a client of one cluster."""

from collections.abc import Sequence

from evenkeel import errors
from evenkeel._calls import Calls, Wait
from evenkeel._gateways import Gateways, Stream
from evenkeel._handle import Handle
from evenkeel._lease import join_request
from evenkeel._operations import Operations, parse_fence
from evenkeel._scope import Scope
from evenkeel._settings import File, Settings, Tls
from evenkeel._streams import PoolFeed
from evenkeel._threads import spawn
from evenkeel.lock import Lock
from evenkeel.member import Load, Member, Unload
from evenkeel.pools import Pool
from evenkeel.records import Colocation


class Client(Scope, Handle):
    """A client of one cluster. Threads may share it, and it keeps working on both sides of a fork.

    `gateways` are `HOST:PORT` or URLs, as a list or with commas; by default `EVENKEEL_GATEWAY`, or this machine.
    A call tries them in turn for `timeout` seconds. A get or a write waits for as long as its gateway shows progress,
    and any other call for `attempt_timeout` at first. A write is applied at most once, however often it is tried.

    TLS, the token and the `fence` of its writes default to the variables that `evenkeel lock` hands to its job.
    `fence=""` writes without one.
    """

    def __init__(
        self,
        gateways: str | Sequence[str] | None = None,
        *,
        tls: Tls | None = None,
        token: str | None = None,
        token_file: File | None = None,
        fence: str | None = None,
        timeout: float = 15,
        attempt_timeout: float = 2,
    ) -> None:
        calls = Calls(Settings(gateways, tls, token, token_file), timeout, attempt_timeout)
        super().__init__(Gateways(calls), Operations(calls, parse_fence(fence)))

    def close(self) -> None:
        """Leaves its pools and releases its locks and sessions, within `timeout`. Then its calls raise."""
        if self._gateways.holdings.may_wait:
            self._gateways.close()
        else:
            spawn("close", self._gateways.close)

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

        `load(grant)` and `unload(grant)` each run on `workers` threads, and never at once for one shard. `unload`
        returns `False` to keep a shard, which counts only if `grant.may_decline`. If `load` raises, the shard is
        unloaded and goes to another member. If an `unload` that may not decline raises, `Member.wait` raises too.

        The member expires `timeout` seconds after its last heartbeat. Its own lease ends `unload_time` earlier,
        by default a tenth of that. It then unloads everything and joins again, so each unload must
        fit into that time. With `automatic`, the pool rebalances by itself.
        """
        request = join_request(pool, shards, name, timeout)
        request.info = info
        request.automatic = automatic
        member = Member(self._gateways, request, load, unload, unload_time, workers)
        member._start(self._gateways.calls.timeout)
        return member

    def pool(self, name: str) -> Pool:
        """Who is in a pool, and who owns what."""
        with Stream(self._gateways, PoolFeed(self._gateways.calls, name, self._gateways.calls.timeout)) as pools:
            return next(pools)

    def watch_pool(self, name: str) -> Stream[Pool]:
        """Yields the pool now, and after each change."""
        return Stream(self._gateways, PoolFeed(self._gateways.calls, name))

    def lock(
        self,
        name: str,
        *,
        wait: float | None = None,
        timeout: float = 10,
        holder: str | None = None,
        fence: bool = True,
    ) -> Lock:
        """Returns once the lock is held, or raises `LockTimeout` after `wait` seconds; in an outage 2 s later.

        If this process dies, the lock passes on after `timeout` seconds. `fence` makes every partition refuse
        earlier holders. That takes a write to each, and is needless if the lock guards no records.
        """
        return Lock(self._gateways, join_request(name, 1, holder, timeout))._acquire(Wait(wait), fence)

    def try_lock(self, name: str, *, timeout: float = 10, holder: str | None = None, fence: bool = True) -> Lock | None:
        """Takes the lock if it is free, as `flock -n` does. The cluster gets the client's timeout to respond."""
        try:
            return self.lock(name, wait=0, timeout=timeout, holder=holder, fence=fence)
        except errors.LockTimeout:
            return None

    def colocate(self, prefix: str, segments: int = 1) -> None:
        """Declares for good that keys share a partition if they agree in `prefix` and so many further parts."""
        self._gateways.run(self._operations.colocate(prefix, segments))

    def colocations(self) -> list[Colocation]:
        return self._gateways.run(self._operations.colocations())
