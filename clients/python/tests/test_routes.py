"""Which connection an attempt takes."""

import pytest

from evenkeel._calls import Calls, Lane
from evenkeel._settings import Settings
from evenkeel._streams import LeaderFeed
from evenkeel.v3.records_pb2 import SessionRequest, SessionResponse


@pytest.mark.parametrize(("method", "lane"), [("Get", Lane.CALLS), ("List", Lane.RENEWALS), ("Watch", Lane.CALLS)])
def test_renewals_avoid_a_connection_with_lists(method, lane):
    calls = Calls(Settings("127.0.0.1:1", None, None, None), 15, 2)
    calls.attempt(0, f"v3.Records/{method}", b"", None)
    assert next(calls.call("v3.Records/Renew", SessionRequest(), SessionResponse)).lane == lane


@pytest.mark.parametrize(("in_flight", "lane"), [(15, Lane.CALLS), (16, Lane.RENEWALS)])
def test_renewals_keep_their_own_connection_after_a_burst(in_flight, lane):
    calls = Calls(Settings("127.0.0.1:1", None, None, None), 15, 2)
    burst = [calls.call("v3.Records/Release", SessionRequest(), SessionResponse) for _ in range(in_flight)]
    for call in burst:
        next(call)
    for call in burst:
        call.close()
    assert next(calls.call("v3.Records/Renew", SessionRequest(), SessionResponse)).lane == lane


def test_watches_have_their_own_connection():
    calls = Calls(Settings("127.0.0.1:1", None, None, None), 15, 2)
    assert LeaderFeed(calls, b"key").open().lane == Lane.WATCHES
