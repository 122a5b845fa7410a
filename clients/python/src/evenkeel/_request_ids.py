"""Request ids, which make a retried write apply at most once."""

import os
import secrets

from evenkeel.v1.records_pb2 import RequestId

# Ids that no write is using. A client id has one write in flight, so there are as many as there have been
# concurrent writes. `pop` and `append` are atomic.
_idle: list[RequestId] = []

# With its parent's ids, a child's writes would be taken for retries of the parent's.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_idle.clear)


def borrow() -> RequestId:
    """The id for one write and all its retries."""
    try:
        request_id = _idle.pop()
    except IndexError:
        request_id = RequestId(client_id=secrets.randbelow(2**64 - 1) + 1)
    request_id.sequence += 1
    return request_id


def give_back(request_id: RequestId) -> None:
    """Its write will not be sent again."""
    _idle.append(request_id)
