"""The calls that renew or delete a session's records, as steps without I/O."""

from collections.abc import Sequence
from dataclasses import dataclass

from evenkeel._calls import Doubt, Steps
from evenkeel._operations import Operations
from evenkeel.records import Delete, Revision, Touch
from evenkeel.v3 import records_pb2 as v3

_KEY_BYTES_MAX = 1 << 20

Action = type[Touch] | type[Delete]


@dataclass(eq=False)
class Held:
    key: bytes
    revision: Revision
    # When the last successful write or renewal was sent.
    renewed: float


def messages(records: Sequence[Held]) -> list[list[Held]]:
    """All records in one part, unless their keys are too long for that."""
    count = -(-sum(len(held.key) for held in records) // _KEY_BYTES_MAX)
    return [list(records[first::count]) for first in range(count)]


def in_one_call(operations: Operations, action: Action, records: list[Held], timeout: float) -> Steps[list[Held]]:
    """Returns the records that have changed or gone."""
    named = [v3.Held(key=held.key, revision=held.revision._message()) for held in records]
    request = v3.SessionRequest(records=named, fence=operations.fence)
    method = "v3.Records/Renew" if action is Touch else "v3.Records/Release"
    doubt = None if action is Touch else Doubt()
    response = yield from operations.calls.call(method, request, v3.SessionResponse, timeout, doubt=doubt)
    return [records[index] for index in response.lost]
