"""Which connection an attempt takes."""

import pytest

from evenkeel._calls import Calls, Purpose
from evenkeel._settings import Settings
from evenkeel._streams import LeaderFeed
from evenkeel.v3.records_pb2 import SessionRequest, SessionResponse


@pytest.mark.parametrize(
    ("method", "purpose"), [("Get", Purpose.CALLS), ("List", Purpose.RENEWALS), ("Watch", Purpose.CALLS)]
)
def test_renewals_avoid_a_connection_with_lists(method, purpose):
    calls = Calls(Settings("127.0.0.1:1", None, None, None), 15, 2)
    calls.attempt(0, f"v3.Records/{method}", b"", None)
    assert next(calls.call("v3.Records/Renew", SessionRequest(), SessionResponse)).purpose == purpose


@pytest.mark.parametrize(("in_flight", "purpose"), [(15, Purpose.CALLS), (16, Purpose.RENEWALS)])
def test_renewals_keep_their_own_connection_after_a_burst(in_flight, purpose):
    calls = Calls(Settings("127.0.0.1:1", None, None, None), 15, 2)
    burst = [calls.call("v3.Records/Release", SessionRequest(), SessionResponse) for _ in range(in_flight)]
    for call in burst:
        next(call)
    for call in burst:
        call.close()
    assert next(calls.call("v3.Records/Renew", SessionRequest(), SessionResponse)).purpose == purpose


def test_watches_have_their_own_connection():
    calls = Calls(Settings("127.0.0.1:1", None, None, None), 15, 2)
    assert LeaderFeed(calls, b"key").open().purpose == Purpose.WATCHES
