"""The calls on records that a client and a grant have in common."""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator

from evenkeel._gateways import Gateways
from evenkeel._request_ids import next_request_id
from evenkeel.records import (
    ANY,
    Condition,
    Cursor,
    Data,
    Delete,
    Page,
    Put,
    Record,
    Revision,
    Written,
    to_bytes,
)
from evenkeel.v1 import records_pb2 as pb


def _consistency(stale: bool) -> pb.Consistency:
    return pb.CONSISTENCY_STALE if stale else pb.CONSISTENCY_LINEARIZABLE


class Store(ABC):
    def __init__(self, gateways: Gateways) -> None:
        self._gateways = gateways

    def put(self, key: Data, value: Data, *, expect: Condition = ANY) -> Written:
        """Writes a record. Returns once a majority of its replicas has it on disk."""
        return self.batch([Put(key, value, expect)])[0]

    def delete(self, key: Data, *, expect: Condition = ANY) -> Written:
        """Deletes a record, if there is one."""
        return self.batch([Delete(key, expect)])[0]

    def batch(self, operations: Iterable[Put | Delete]) -> list[Written]:
        """Applies writes to keys of one partition, all or none."""
        messages = [operation._message() for operation in operations]
        with next_request_id() as request_id:
            done = self._write(messages, request_id)
        revision = Revision._of(done.revision) if done.HasField("revision") else None
        return [
            Written(done.partition_id, done.position, one.version, one.existed, revision if one.version else None)
            for one in done.results
        ]

    def get(self, key: Data, *, stale: bool = False) -> Record | None:
        """Reads a record. A stale read may miss recent writes, and needs no leader."""
        found = self._get(pb.GetRequest(key=to_bytes(key), consistency=_consistency(stale)))
        return Record._of(found.record) if found.HasField("record") else None

    def page(self, prefix: Data = b"", *, size: int = 1000, token: bytes = b"", stale: bool = False) -> Page:
        """Reads up to `size` records whose keys begin with `prefix`. `token` is the previous `next_token`."""
        request = pb.ListRequest(
            prefix=to_bytes(prefix), page_size=size, page_token=token, consistency=_consistency(stale)
        )
        found = self._list(request)
        cursor = Cursor._of(found.cluster_uuid, found.positions) if found.positions else None
        return Page([Record._of(record) for record in found.records], found.next_page_token, cursor)

    def scan(self, prefix: Data = b"", *, page_size: int = 1000, stale: bool = False) -> Iterator[Record]:
        """Yields all records whose keys begin with `prefix`, in key order, reading a page at a time."""
        token = b""
        while True:
            page = self.page(prefix, size=page_size, token=token, stale=stale)
            yield from page.records
            if not (token := page.next_token):
                return

    def _get(self, request: pb.GetRequest) -> pb.GetResponse:
        return self._gateways.call("Records/Get", request, pb.GetResponse)

    def _list(self, request: pb.ListRequest) -> pb.ListResponse:
        return self._gateways.call("Records/List", request, pb.ListResponse)

    @abstractmethod
    def _write(self, operations: list[pb.BatchOperation], request_id: pb.RequestId) -> pb.BatchResponse: ...
