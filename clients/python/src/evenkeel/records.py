"""Records, the writes that change them, and positions in their history."""

import uuid
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from evenkeel.v1 import records_pb2 as pb

# Text is stored as UTF-8.
Data = bytes | str


def to_bytes(data: Data) -> bytes:
    return data.encode() if isinstance(data, str) else data


@dataclass(frozen=True)
class Revision:
    """Names one write of a record. Unlike a version, it never repeats for a key."""

    cluster: uuid.UUID
    position: int

    @classmethod
    def _of(cls, message: pb.Revision) -> "Revision":
        return cls(uuid.UUID(int=message.cluster_high << 64 | message.cluster_low), message.position)

    def _message(self) -> pb.Revision:
        high, low = divmod(self.cluster.int, 1 << 64)
        return pb.Revision(cluster_high=high, cluster_low=low, position=self.position)


@dataclass(frozen=True)
class Record:
    """`version` counts the key's writes since its last delete."""

    key: bytes
    value: bytes
    version: int
    partition: int
    position: int
    revision: Revision | None

    @classmethod
    def _of(cls, message: pb.Record) -> "Record":
        revision = Revision._of(message.revision) if message.HasField("revision") else None
        return cls(message.key, message.value, message.version, message.partition_id, message.position, revision)


@dataclass(frozen=True)
class Written:
    """The result of one put or delete. `version` is 0 after a delete."""

    partition: int
    position: int
    version: int
    existed: bool
    revision: Revision | None


@dataclass(frozen=True)
class Exists:
    """The condition that a record exists, or that it does not. Use `PRESENT` and `ABSENT`."""

    exists: bool


PRESENT, ABSENT = Exists(True), Exists(False)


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


@dataclass(frozen=True)
class Put:
    """A put in a batch."""

    key: Data
    value: Data
    expect: Condition = ANY

    def _message(self) -> pb.BatchOperation:
        key, value = to_bytes(self.key), to_bytes(self.value)
        return pb.BatchOperation(put=pb.BatchPut(key=key, value=value, precondition=_precondition(self.expect)))


@dataclass(frozen=True)
class Delete:
    """A delete in a batch."""

    key: Data
    expect: Condition = ANY

    def _message(self) -> pb.BatchOperation:
        delete = pb.BatchDelete(key=to_bytes(self.key), precondition=_precondition(self.expect))
        return pb.BatchOperation(delete=delete)


@dataclass(frozen=True)
class Cursor:
    """Where a watch continues. Its text can be stored, and is the same as in the CLI and the HTTP API."""

    cluster: str = ""
    positions: Mapping[int, int] = field(default_factory=dict)

    @classmethod
    def parse(cls, text: str) -> "Cursor":
        cluster, _, positions = text.strip().rpartition("@")
        try:
            pairs = (position.split(":") for position in positions.split(","))
            return cls(cluster and str(uuid.UUID(cluster)), {int(partition): int(at) for partition, at in pairs})
        except ValueError:
            raise ValueError(f"{text!r} is not a cursor; pass the one that a watch or a page returned") from None

    def __str__(self) -> str:
        positions = ",".join(f"{partition}:{at}" for partition, at in sorted(self.positions.items()))
        return f"{self.cluster}@{positions}" if self.cluster else positions

    @classmethod
    def _of(cls, cluster: str, positions: Iterable[pb.PartitionPosition]) -> "Cursor":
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
class Change:
    """One event of a watch. For a delete, `record` has the key and its last version, and no value."""

    record: Record
    deleted: bool
