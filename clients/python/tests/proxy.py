"""A TCP proxy in front of a gateway, which a test can cut, silence or slow down."""

import socket
import threading
import time
from contextlib import suppress


class Proxy:
    def __init__(self, gateway):
        host, port = gateway.split(":")
        self._gateway = (host, int(port))
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._sockets = []
        self._refuses = False
        self._silent = set()
        # Seconds for which each response is held back.
        self.delay = 0
        self._passes_responses = threading.Event()
        self._passes_responses.set()
        # All that the client has sent.
        self.requests = b""
        threading.Thread(target=self._accept, daemon=True).start()

    def cut(self):
        self._refuses = True
        for connection in self._sockets:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def silence(self):
        """The open connections drop everything from now on. New ones work."""
        self._silent.update(self._sockets)

    def hold_responses(self):
        self._passes_responses.clear()

    def release_responses(self):
        self._passes_responses.set()

    def restore(self):
        self._refuses = False

    def close(self):
        self.cut()
        self._listener.shutdown(socket.SHUT_RDWR)

    def _accept(self):
        with suppress(OSError):
            while True:
                near, _ = self._listener.accept()
                if self._refuses:
                    near.close()
                    continue
                far = socket.create_connection(self._gateway)
                self._sockets += [near, far]
                threading.Thread(target=self._copy, args=(near, far, True), daemon=True).start()
                threading.Thread(target=self._copy, args=(far, near, False), daemon=True).start()

    def _copy(self, source, sink, is_request):
        with suppress(OSError):
            while data := source.recv(1 << 16):
                if is_request:
                    self.requests += data
                else:
                    time.sleep(self.delay)
                    self._passes_responses.wait()
                if source not in self._silent:
                    sink.sendall(data)
