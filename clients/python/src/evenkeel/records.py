"""Records, the writes that change them, and positions in their history."""

import uuid
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache

from evenkeel.v1 import records_pb2 as pb
from evenkeel.v2 import records_pb2 as v2
from evenkeel.v3 import records_pb2 as v3

# Text is stored as UTF-8.
Data = bytes | str


def to_bytes(data: Data) -> bytes:
    return data.encode() if isinstance(data, str) else data


@lru_cache
def _cluster(high: int, low: int) -> uuid.UUID:
    return uuid.UUID(int=high << 64 | low)


@dataclass(frozen=True)
class Revision:
    """Names one write of a record. Unlike a version, it never repeats for a key."""

    cluster: uuid.UUID
    position: int

    @classmethod
    def _of(cls, message: pb.Revision) -> Revision:
        return cls(_cluster(message.cluster_high, message.cluster_low), message.position)

    def _message(self) -> pb.Revision:
        high, low = divmod(self.cluster.int, 1 << 64)
        return pb.Revision(cluster_high=high, cluster_low=low, position=self.position)


@dataclass(frozen=True)
class Record:
    """`version` counts the key's writes since its last delete. `ttl` and `expires_in` are seconds, if it expires."""

    key: bytes
    value: bytes
    version: int
    partition: int
    position: int
    revision: Revision | None
    ttl: float | None = None
    expires_in: float | None = field(default=None, compare=False)

    @classmethod
    def _of(cls, message: v2.Record) -> Record:
        revision = Revision._of(message.revision) if message.HasField("revision") else None
        lifetime = (message.ttl_ms / 1000, message.expires_in_ms / 1000) if message.ttl_ms else (None, None)
        return cls(
            message.key, message.value, message.version, message.partition_id, message.position, revision, *lifetime
        )


@dataclass(frozen=True)
class Written:
    """The result of one operation. `version` is 0 if there is no record afterwards.

    An increment has a `value`, and a get the `record`, if there is one. A write with a TTL has a `token`, which is greater
    than the key's earlier ones.
    """

    partition: int
    position: int
    version: int
    existed: bool
    revision: Revision | None
    value: int | None = None
    token: int | None = None
    record: Record | None = None


@dataclass(frozen=True)
class Exists:
    """The condition that a record exists, or that it does not. Use `PRESENT` and `ABSENT`."""

    exists: bool


PRESENT = Exists(True)
ABSENT = Exists(False)


@dataclass(frozen=True)
class Version:
    """The condition that a record has this version. Versions start again after a delete, so prefer revisions."""

    version: int


# `ANY` is its own value, because `None` from a missing revision must not turn a condition off.
@dataclass(frozen=True)
class Anything:
    """No condition."""


ANY = Anything()
Condition = Anything | Exists | Version | Revision


def _precondition(condition: Condition) -> pb.Precondition | None:
    match condition:
        case Anything():
            return None
        case Exists(exists):
            return pb.Precondition(must_exist=True) if exists else pb.Precondition(must_not_exist=True)
        case Version(version):
            return pb.Precondition(version_equals=version)
        case Revision():
            return pb.Precondition(revision_equals=condition._message())
    raise TypeError(f"expect={condition!r}: pass a record's revision, Version(n), ABSENT or PRESENT")


def _ttl_ms(ttl: float | None) -> int | None:
    """The gateway refuses what is out of range."""
    return None if ttl is None else round(min(max(ttl * 1000, 0), 2**63))


@dataclass(frozen=True)
class Put:
    """A put in a batch."""

    key: Data
    value: Data
    expect: Condition = ANY
    ttl: float | None = None

    def _message(self) -> v3.BatchOperation:
        key = to_bytes(self.key)
        value = to_bytes(self.value)
        return v3.BatchOperation(
            put=v2.BatchPut(key=key, value=value, precondition=_precondition(self.expect), ttl_ms=_ttl_ms(self.ttl))
        )


@dataclass(frozen=True)
class Delete:
    """A delete in a batch."""

    key: Data
    expect: Condition = ANY

    def _message(self) -> v3.BatchOperation:
        delete = pb.BatchDelete(key=to_bytes(self.key), precondition=_precondition(self.expect))
        return v3.BatchOperation(delete=delete)


@dataclass(frozen=True)
class Check:
    """Makes a batch depend on a record that it does not write."""

    key: Data
    expect: Condition = ANY

    def _message(self) -> v3.BatchOperation:
        return v3.BatchOperation(check=v2.BatchKey(key=to_bytes(self.key), precondition=_precondition(self.expect)))


@dataclass(frozen=True)
class Touch:
    """Restarts a record's TTL. It fails if there is no record."""

    key: Data
    expect: Condition = ANY

    def _message(self) -> v3.BatchOperation:
        return v3.BatchOperation(touch=v2.BatchKey(key=to_bytes(self.key), precondition=_precondition(self.expect)))


@dataclass(frozen=True)
class Increment:
    """Adds to a number in decimal text; no record counts as 0. `ttl` applies only if it creates the record."""

    key: Data
    by: int = 1
    ttl: float | None = None
    expect: Condition = ANY

    def _message(self) -> v3.BatchOperation:
        key = to_bytes(self.key)
        condition = _precondition(self.expect)
        return v3.BatchOperation(
            increment=v2.BatchIncrement(key=key, by=self.by, precondition=condition, ttl_ms=_ttl_ms(self.ttl))
        )


@dataclass(frozen=True)
class Update:
    """Changes a record's value, and keeps its TTL and time of expiry. It fails if there is no record."""

    key: Data
    value: Data
    expect: Condition = ANY

    def _message(self) -> v3.BatchOperation:
        key = to_bytes(self.key)
        value = to_bytes(self.value)
        return v3.BatchOperation(update=v3.BatchUpdate(key=key, value=value, precondition=_precondition(self.expect)))


@dataclass(frozen=True)
class SetTtl:
    """Replaces and restarts a record's TTL; `None` makes it permanent. It fails if there is no record."""

    key: Data
    ttl: float | None
    expect: Condition = ANY

    def _message(self) -> v3.BatchOperation:
        key = to_bytes(self.key)
        condition = _precondition(self.expect)
        return v3.BatchOperation(set_ttl=v3.BatchSetTtl(key=key, precondition=condition, ttl_ms=_ttl_ms(self.ttl)))


@dataclass(frozen=True)
class Get:
    """Reads a record in a batch, into the `record` of its result."""

    key: Data
    expect: Condition = ANY

    def _message(self) -> v3.BatchOperation:
        return v3.BatchOperation(get=v2.BatchKey(key=to_bytes(self.key), precondition=_precondition(self.expect)))


@dataclass(frozen=True)
class _TakeLock:
    """As a put of an absent key, but the cluster keeps the record from becoming permanent."""

    key: Data
    value: Data
    ttl: float

    def _message(self) -> v3.BatchOperation:
        key = to_bytes(self.key)
        value = to_bytes(self.value)
        return v3.BatchOperation(lock=v3.BatchLock(key=key, value=value, ttl_ms=_ttl_ms(self.ttl)))


Operation = Put | Delete | Check | Touch | Increment | Update | SetTtl | Get


@dataclass(frozen=True)
class Colocation:
    """Keys that agree in `prefix`, and in so many further parts between slashes, share a partition."""

    prefix: str
    segments: int


def _parse_numbers(text: str) -> dict[int, int]:
    return {int(partition): int(number) for partition, number in (pair.split(":") for pair in text.split(","))}


def _format_numbers(numbers: Mapping[int, int]) -> str:
    return ",".join(f"{partition}:{number}" for partition, number in sorted(numbers.items()))


@dataclass(frozen=True)
class Cursor:
    """Where a watch continues. Its text can be stored, and is the same as in the CLI and the HTTP API."""

    cluster: str = ""
    positions: Mapping[int, int] = field(default_factory=dict)
    # By partition, how many changes of a batch at its next position have been seen.
    inside: Mapping[int, int] = field(default_factory=dict)

    @classmethod
    def parse(cls, text: str) -> Cursor:
        cluster, _, positions = text.strip().rpartition("@")
        try:
            positions, _, inside = positions.partition("~")
            return cls(
                cluster and str(uuid.UUID(cluster)), _parse_numbers(positions), _parse_numbers(inside) if inside else {}
            )
        except ValueError:
            raise ValueError(f"{text!r} is not a cursor; pass the one that a watch or a page returned") from None

    def __str__(self) -> str:
        positions = _format_numbers(self.positions) + (f"~{_format_numbers(self.inside)}" if self.inside else "")
        return f"{self.cluster}@{positions}" if self.cluster else positions

    @classmethod
    def _of(cls, cluster: str, positions: Iterable[pb.PartitionPosition]) -> Cursor:
        return cls(cluster, {at.partition_id: at.position for at in positions})


@dataclass(frozen=True)
class Page:
    """Records in key order. `next_token` is empty on the last page.

    A watch from the first page's `cursor` misses no change. A stale list of several pages has none.
    """

    records: list[Record]
    next_token: bytes
    cursor: Cursor | None


@dataclass(frozen=True)
class Leader:
    """Who leads an election. `token` is that of its lock."""

    value: bytes
    token: int
    record: Record


@dataclass(frozen=True)
class Change:
    """One event of a watch. For a delete, `record` has the key and its last version, and no value."""

    record: Record
    deleted: bool
    expired: bool = False
