"""The calls that renew or delete a session's records, as steps without I/O."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

from evenkeel import errors
from evenkeel._calls import Steps, now
from evenkeel._operations import Operations
from evenkeel.records import Delete, Revision, Touch
from evenkeel.v3 import records_pb2 as v3

_KEY_BYTES_MAX = 1 << 20
_BATCH_MAX = 500

Action = type[Touch] | type[Delete]


@dataclass(eq=False)
class Held:
    key: bytes
    revision: Revision
    # When the last successful write or renewal was sent.
    renewed: float
    # Only for `batches`.
    partition: int


def messages(records: Sequence[Held]) -> list[list[Held]]:
    """All records in one part, unless their keys are too long for that."""
    count = -(-sum(len(held.key) for held in records) // _KEY_BYTES_MAX)
    return [list(records[first::count]) for first in range(count)]


def in_one_call(operations: Operations, action: Action, records: list[Held], timeout: float) -> Steps[list[Held]]:
    """Returns the records that have changed or gone."""
    named = [v3.Held(key=held.key, revision=held.revision._message()) for held in records]
    request = v3.SessionRequest(records=named, fence=operations.fence)
    method = "v3.Records/Renew" if action is Touch else "v3.Records/Release"
    response = yield from operations.calls.call(method, request, v3.SessionResponse, timeout)
    return [records[index] for index in response.lost]


def batches(records: Sequence[Held]) -> list[list[Held]]:
    """The parts for a gateway of release 0.4.0."""
    partitions = defaultdict(list)
    for held in records:
        partitions[held.partition].append(held)
    return [some[at : at + _BATCH_MAX] for some in partitions.values() for at in range(0, len(some), _BATCH_MAX)]


def in_a_batch(operations: Operations, action: Action, records: list[Held], timeout: float) -> Steps[list[Held]]:
    """As `in_one_call`, for one of `batches`."""
    deadline = now() + timeout
    rest = list(records)
    changed = []
    while rest:
        try:
            batch = [action(held.key, held.revision) for held in rest]
            yield from operations.send(batch, deadline - now(), is_upkeep=True)
            break
        except errors.PreconditionFailed as failed:
            changed.append(rest.pop(int(failed.metadata["operation"])))
    return changed
