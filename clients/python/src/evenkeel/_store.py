"""The calls on records that clients, grants, locks and sessions have in common."""

from collections.abc import Iterable, Iterator

from evenkeel._gateways import Gateways, Stream
from evenkeel._operations import Operations, Selection
from evenkeel._streams import ChangeFeed, LeaderFeed
from evenkeel.mirror import Mirror
from evenkeel.records import (
    ANY,
    Condition,
    Cursor,
    Data,
    Delete,
    Increment,
    Leader,
    Operation,
    Page,
    Put,
    Record,
    SetTtl,
    Touch,
    Update,
    Written,
    to_bytes,
)
from evenkeel.watch import Watch, try_watch, watched_key


class Reader:
    def __init__(self, gateways: Gateways, operations: Operations) -> None:
        self._gateways = gateways
        self._operations = operations

    def get(self, key: Data, *, stale: bool = False) -> Record | None:
        """Reads a record. A stale read may miss recent writes, and needs no leader."""
        return self._gateways.run(self._operations.get(key, stale))

    def page(
        self,
        prefix: Data = b"",
        *,
        size: int = 1000,
        token: bytes = b"",
        stale: bool = False,
        start: Data = b"",
        end: Data = b"",
        keys_only: bool = False,
    ) -> Page:
        """Reads up to `size` records whose keys begin with `prefix`. `token` is the previous `next_token`.

        `start` is the first key of a range, and `end` the first after it. `keys_only` leaves the values empty.
        """
        return self._gateways.run(self._operations.page(Selection(prefix, start, end, keys_only), size, token, stale))

    def scan(
        self,
        prefix: Data = b"",
        *,
        page_size: int = 1000,
        stale: bool = False,
        start: Data = b"",
        end: Data = b"",
        keys_only: bool = False,
    ) -> Iterator[Record]:
        """Yields the records of all pages, in key order, reading a page at a time."""
        selection = Selection(prefix, start, end, keys_only, is_scan=True)
        token = b""
        while True:
            page = self._gateways.run(self._operations.page(selection, page_size, token, stale))
            yield from page.records
            if not (token := page.next_token):
                return

    def watch(self, prefix: Data = b"", *, after: Cursor | None = None, key: Data | None = None) -> Watch:
        """Watches the keys that begin with `prefix`, or only `key`, from a cursor or else from now."""
        if key is None:
            feed = self._gateways.run(self._operations.watch(prefix, after))
            if not after:
                try_watch(self._gateways, prefix=prefix)
            return Watch(self._gateways, feed)
        key = watched_key(prefix, key)
        calls = self._gateways.calls
        return Watch(self._gateways, ChangeFeed(calls, after or try_watch(self._gateways, key=key), key=key))

    def mirror(self, prefix: Data = b"") -> Mirror:
        """Returns a local copy of the records whose keys begin with `prefix`, once it is complete."""
        return Mirror(self, prefix)

    def observe(self, key: Data) -> Stream[Leader | None]:
        """Yields an election's leader now and after each change, through any outage. `None` means no leader.

        The first read raises `Overloaded` if a limit refuses the observer for the client's timeout.
        """
        return Stream(self._gateways, LeaderFeed(self._gateways.calls, to_bytes(key)))


class Store(Reader):
    def put(self, key: Data, value: Data, *, expect: Condition = ANY, ttl: float | None = None) -> Written:
        """Writes a record, which expires after `ttl` seconds. Returns once a majority has it on disk."""
        return self.batch([Put(key, value, expect, ttl)])[0]

    def update(self, key: Data, value: Data, *, expect: Condition = ANY) -> Written:
        """Changes a record's value, but not when it expires. Raises `PreconditionFailed` if there is no record."""
        return self.batch([Update(key, value, expect)])[0]

    def set_ttl(self, key: Data, ttl: float | None, *, expect: Condition = ANY) -> Written:
        """Changes only a record's TTL; `None` makes it permanent. Raises `PreconditionFailed` if there is no record."""
        return self.batch([SetTtl(key, ttl, expect)])[0]

    def delete(self, key: Data, *, expect: Condition = ANY) -> Written:
        """Deletes a record, if there is one."""
        return self.batch([Delete(key, expect)])[0]

    def touch(self, key: Data, *, expect: Condition = ANY) -> Written:
        """Restarts a record's TTL. Raises `PreconditionFailed` if there is no record."""
        return self.batch([Touch(key, expect)])[0]

    def increment(self, key: Data, by: int = 1, ttl: float | None = None, *, expect: Condition = ANY) -> int:
        """Adds to a number, and returns the sum. `ttl` applies only if this creates the record."""
        return self._gateways.run(self._operations.increment(Increment(key, by, ttl, expect)))

    def batch(self, operations: Iterable[Operation]) -> list[Written]:
        """Applies operations to keys of one partition, all or none, at one instant."""
        return self._gateways.run(self._operations.batch(operations))
