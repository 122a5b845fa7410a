"""The calls on records that clients, grants and locks have in common."""

from collections.abc import Iterable, Iterator

from evenkeel._gateways import Gateways
from evenkeel._operations import Operations
from evenkeel.records import ANY, Condition, Data, Delete, Increment, Operation, Page, Put, Record, Touch, Written


class Store:
    def __init__(self, gateways: Gateways, operations: Operations) -> None:
        self._gateways, self._operations = gateways, operations

    def put(self, key: Data, value: Data, *, expect: Condition = ANY, ttl: float | None = None) -> Written:
        """Writes a record, which expires after `ttl` seconds. Returns once a majority has it on disk."""
        return self.batch([Put(key, value, expect, ttl)])[0]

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
        """Applies operations to keys of one partition, all or none."""
        return self._gateways.run(self._operations.batch(operations))

    def get(self, key: Data, *, stale: bool = False) -> Record | None:
        """Reads a record. A stale read may miss recent writes, and needs no leader."""
        return self._gateways.run(self._operations.get(key, stale))

    def page(self, prefix: Data = b"", *, size: int = 1000, token: bytes = b"", stale: bool = False) -> Page:
        """Reads up to `size` records whose keys begin with `prefix`. `token` is the previous `next_token`."""
        return self._gateways.run(self._operations.page(prefix, size, token, stale))

    def scan(self, prefix: Data = b"", *, page_size: int = 1000, stale: bool = False) -> Iterator[Record]:
        """Yields all records whose keys begin with `prefix`, in key order, reading a page at a time."""
        token = b""
        while True:
            page = self.page(prefix, size=page_size, token=token, stale=stale)
            yield from page.records
            if not (token := page.next_token):
                return
