"""The ownership of one shard."""

from evenkeel._gateways import Gateways
from evenkeel._store import Store
from evenkeel.v1 import pools_pb2, records_pb2


class Grant(Store):
    """Reads and writes on behalf of a shard's owner.

    Its writes raise `Fenced` in every partition that a later owner has used. Its reads first shut earlier owners
    out of the partitions that they read, so no late write of theirs can outdate the result.
    """

    def __init__(self, gateways: Gateways, pool: str, shard: int, token: int) -> None:
        super().__init__(gateways)
        self.pool, self.shard, self.token = pool, shard, token
        # Whether `unload` may return `False`. It may not once the lease has ended, or the member is leaving.
        self.may_decline = False
        self._fence = pools_pb2.Fence(pool=pool, shard=shard, token=token)
        self._raised: set[int] = set()
        self._raised_everywhere = False

    def __repr__(self) -> str:
        return f"Grant({self.pool}/{self.shard}/{self.token})"

    def raise_fence(self, *partitions: int) -> None:
        """Makes these partitions, or else all, refuse the writes of earlier owners."""
        request = pools_pb2.RaiseFenceRequest(fence=self._fence, partition_ids=partitions)
        raised = self._gateways.call("Pools/RaiseFence", request, pools_pb2.RaiseFenceResponse)
        self._raised.update(raised.partition_ids)
        self._raised_everywhere = len(self._raised) == raised.partitions_count

    def _get(self, request: records_pb2.GetRequest) -> records_pb2.GetResponse:
        # Only the response says which partition has the key.
        raised = set(self._raised)
        found = super()._get(request)
        if found.partition_id in raised:
            return found
        self.raise_fence(found.partition_id)
        return super()._get(request)

    def _list(self, request: records_pb2.ListRequest) -> records_pb2.ListResponse:
        if not self._raised_everywhere:
            self.raise_fence()
        return super()._list(request)

    def _write(
        self, operations: list[records_pb2.BatchOperation], request_id: records_pb2.RequestId
    ) -> records_pb2.BatchResponse:
        request = pools_pb2.FencedWrite(fence=self._fence, operations=operations, request_id=request_id)
        return self._gateways.call("Pools/Write", request, records_pb2.BatchResponse, writes=True)
