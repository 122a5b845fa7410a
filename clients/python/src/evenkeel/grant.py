"""The ownership of one shard."""

from evenkeel._gateways import Gateways
from evenkeel._home import Lost
from evenkeel._operations import OwnerOperations
from evenkeel._scope import Scope
from evenkeel.v1 import pools_pb2


class Grant(Scope):
    """Reads and writes on behalf of a shard's owner.

    Its writes raise `Fenced` in every partition that a later owner has used. Its reads first shut earlier owners
    out of the partitions that they read, so no late write of theirs can outdate the result.
    """

    _operations: OwnerOperations

    def __init__(self, gateways: Gateways, pool: str, shard: int, token: int) -> None:
        super().__init__(
            gateways, OwnerOperations(gateways.calls, pools_pb2.Fence(pool=pool, shard=shard, token=token))
        )
        self.pool = pool
        self.shard = shard
        self.token = token
        # Whether `unload` may return `False`. It may not once the lease has ended, or the member is leaving.
        self.may_decline = False
        # Set once the shard has to go. A long `load` should look at it. An `unload` that may decline has yet to
        # decide that, so it sets this itself before it waits for work that runs until then.
        self.lost = Lost()

    def __repr__(self) -> str:
        return f"Grant({self.pool}/{self.shard}/{self.token})"

    def raise_fence(self, *partitions: int) -> None:
        """Makes these partitions, or else all, refuse the writes of earlier owners."""
        self._gateways.run(self._operations.raise_fence(partitions))
