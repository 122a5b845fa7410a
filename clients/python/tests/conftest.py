"""Tests of what only the Python client has; tests/conformance has the rules of all clients.

They use the cluster that tests/e2e/interfaces/python_client.rs starts, and names in these variables.
"""

import os
import time
import uuid

import pytest
from proxy import Proxy

import evenkeel


@pytest.fixture
def client():
    with evenkeel.Client(timeout=60) as client:
        yield client


@pytest.fixture
def name():
    """A prefix or pool that no other test uses."""
    return uuid.uuid4().hex


@pytest.fixture
def until():
    def until(holds):
        deadline = time.monotonic() + 60
        while not holds():
            assert time.monotonic() < deadline
            time.sleep(0.02)

    return until


@pytest.fixture
def proxy():
    proxy = Proxy(os.environ["EVENKEEL_GATEWAY"])
    yield proxy
    proxy.close()
