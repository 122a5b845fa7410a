import os
import socket
import subprocess
import sys
from http.client import HTTPConnection
from pathlib import Path

import pytest


@pytest.mark.parametrize(
    "command",
    [
        "gunicorn --preload --workers 2 --max-requests 2 --bind fd://{} served:wsgi",
        "uvicorn --lifespan off --fd {} served:asgi",
    ],
)
def test_a_server_uses_handles_from_before_its_workers(client, name, command):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        words = [sys.executable, "-B", "-m", *command.format(listener.fileno()).split()]
        server = subprocess.Popen(
            words, pass_fds=[listener.fileno()], cwd=Path(__file__).parent, env={**os.environ, "KEY": name}
        )
        try:
            for count in range(1, 7):
                connection = HTTPConnection(*listener.getsockname(), timeout=60)
                connection.request("GET", "/")
                assert int(connection.getresponse().read()) == count
            assert client.pool(name).owner(0)
        finally:
            server.terminate()
            server.wait(60)
