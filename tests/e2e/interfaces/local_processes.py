"""Starts and stops programs on loopback, for the scripts beside it."""

import os
import signal
import socket
import subprocess
import sys
import time

WAIT_SECONDS = 180
# Ours, without what would redirect a client or configure a server.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("EVENKEEL_")}


def reserve_port(cleanup):
    """A port that no other socket gets by chance, and on which a server can listen, stop and listen again."""
    holder = cleanup.enter_context(socket.socket())
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("127.0.0.1", 0))
    return holder.getsockname()[1]


def until(what, holds):
    deadline = time.monotonic() + WAIT_SECONDS
    while not holds():
        assert time.monotonic() < deadline, f"waited {WAIT_SECONDS} s for {what}"
        time.sleep(0.3)


class Processes:
    """Each writes NAME.out and NAME.err. All are killed at the end, and after an exception their errors are printed."""

    def __init__(self, folder):
        self._folder, self._running, self._last_failure = folder, {}, ""

    def __enter__(self):
        signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
        return self

    def __exit__(self, kind, *_):
        for name in list(self._running):
            self.kill(name)
        if kind:
            for file in sorted(self._folder.glob("*.err")):
                print(f"== {file.stem}", *file.read_text().splitlines()[-15:], sep="\n", file=sys.stderr)
            print(self._last_failure, file=sys.stderr)

    def start(self, name, command, variables=()):
        with (self._folder / f"{name}.out").open("ab") as out, (self._folder / f"{name}.err").open("ab") as err:
            environment = ENVIRONMENT | dict(variables)
            self._running[name] = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=out, stderr=err, env=environment)

    def kill(self, name):
        process = self._running.pop(name)
        process.kill()
        process.wait()

    def stop(self, name):
        """Asks it to stop, as systemd does, and waits for that."""
        self._running[name].terminate()
        assert self._running[name].wait(WAIT_SECONDS) == 0, f"{name} has not stopped cleanly"
        del self._running[name]

    def send_signal(self, name, number):
        self._running[name].send_signal(number)

    def check(self):
        for name, process in self._running.items():
            assert process.poll() is None, f"{name} has exited with {process.returncode}"

    def open_files(self, name: str) -> int:
        return len(os.listdir(f"/proc/{self._running[name].pid}/fd"))

    def output(self, name):
        """Its complete lines."""
        return (self._folder / f"{name}.out").read_text().split("\n")[:-1]

    def succeeds(self, command, variables):
        environment = ENVIRONMENT | {"XDG_CONFIG_HOME": str(self._folder)} | variables
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False, timeout=WAIT_SECONDS)
        if done.returncode:
            self._last_failure = f"== {command}\n{done.stdout}{done.stderr}"
        return done.returncode == 0
