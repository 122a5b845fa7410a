"""What the result of a health check means."""

import asyncio

import pytest

from evenkeel._calls import Route
from evenkeel._connections import _SERVING
from evenkeel._gateways import _Connection
from evenkeel._settings import Settings
from evenkeel._status import Code, Status


@pytest.mark.parametrize(("code", "health"), [(Code.UNIMPLEMENTED, _SERVING), (Code.UNAVAILABLE, None)])
def test_a_proxy_without_health_checks_counts_as_serving(code, health):
    connection = _Connection(Settings("127.0.0.1:1", None, None, None), Route(0))
    connection.call = lambda _: Status(code, "from a proxy")
    assert asyncio.run(connection.check()) == health
    asyncio.run(connection.close())
