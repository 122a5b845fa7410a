"""A pool as its readers see it."""

from collections.abc import Mapping
from dataclasses import dataclass

from evenkeel.v1 import pools_pb2 as pb


@dataclass(frozen=True)
class PoolMember:
    """`owns` has the token of each of its shards."""

    id: str
    name: str
    info: str
    owns: Mapping[int, int]
    leaving: bool


@dataclass(frozen=True)
class Pool:
    """`members` are in the order in which they joined."""

    name: str
    shards: int
    revision: int
    members: list[PoolMember]

    def owner(self, shard: int) -> PoolMember | None:
        return next((member for member in self.members if shard in member.owns), None)

    @classmethod
    def _of(cls, pool: pb.Pool) -> Pool:
        members = [
            PoolMember(one.member_id, one.name, one.info, {grant.shard: grant.token for grant in one.owns}, one.leaving)
            for one in pool.members
        ]
        return cls(pool.name, pool.shards, pool.revision, members)
