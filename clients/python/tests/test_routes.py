"""Which connection an attempt takes."""

import pytest

from evenkeel._calls import Calls
from evenkeel._settings import Settings
from evenkeel.v3.records_pb2 import SessionRequest, SessionResponse


@pytest.mark.parametrize(("method", "is_spare"), [("Get", False), ("List", True), ("Watch", True)])
def test_renewals_avoid_a_connection_with_bulk_reads(method, is_spare):
    calls = Calls(Settings("127.0.0.1:1", None, None, None), 15, 2)
    calls.attempt(0, f"v2.Records/{method}", b"", None)
    assert next(calls.call("v3.Records/Renew", SessionRequest(), SessionResponse)).is_spare == is_spare


@pytest.mark.parametrize(("in_flight", "is_spare"), [(15, False), (16, True)])
def test_renewals_keep_the_spare_connection_after_a_burst(in_flight, is_spare):
    calls = Calls(Settings("127.0.0.1:1", None, None, None), 15, 2)
    burst = [calls.call("v3.Records/Release", SessionRequest(), SessionResponse) for _ in range(in_flight)]
    for call in burst:
        next(call)
    for call in burst:
        call.close()
    assert next(calls.call("v3.Records/Renew", SessionRequest(), SessionResponse)).is_spare == is_spare
