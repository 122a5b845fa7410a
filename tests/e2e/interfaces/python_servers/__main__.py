"""Runs application.py under Python's servers, with TLS and through a failover. Each set-up gets a new cluster.

    python3 tests/e2e/interfaces/python_servers --binary target/debug/evenkeel uwsgi multiprocessing

It needs the client, and the packages of requirements-client.txt.
"""

import argparse
import asyncio
import importlib.metadata
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
import traceback
from contextlib import AsyncExitStack, closing, suppress
from http.client import HTTPConnection
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.append(str(HERE.parents[2] / "conformance"))

from cluster import Cluster
from processes import environment, reserve_port, until

WORKERS = 3
VISITORS = 4
FORKS = 1000
UWSGI = (
    "-c __import__('pyuwsgi').run() --http-socket 127.0.0.1:{port} --master --processes {workers} --enable-threads "
    "--need-app --disable-logging --module application:wsgi"
)
GUNICORN = "-m gunicorn --bind 127.0.0.1:{port} --workers {workers} --timeout 120 application:wsgi"
# The arguments of Python.
SET_UPS = {
    "uwsgi": UWSGI,
    "uwsgi-lazy-apps": f"{UWSGI} --lazy-apps",
    **{
        f"gunicorn-{worker}{preload[1:]}": f"{GUNICORN} {options} {preload}"
        for worker, options in {"sync": "", "threads": "--threads 2", "gevent": "--worker-class gevent"}.items()
        for preload in ("", "--preload")
    },
    "uvicorn": "-m uvicorn --port {port} --workers {workers} --timeout-worker-healthcheck 120 --lifespan off "
    "--no-access-log application:asgi",
    "celery": "-m celery --app application:celery worker --pool prefork --concurrency {workers} --without-mingle",
    "multiprocessing": "-m application",
}


class Visitors:
    """They keep the ledger."""

    def __init__(self, port):
        self._port = port
        self.reports = []

    async def visit(self, mode, is_enough):
        """Visits until `is_enough` holds for the reports with this mode."""
        first = len(self.reports)
        deadline = time.monotonic() + 600

        async def visitor():
            while not is_enough(self.reports[first:]):
                assert time.monotonic() < deadline, f"only {len(self.reports) - first} visits, or too few workers"
                report = await asyncio.to_thread(self._request, mode)
                self.reports.append(report)
                assert report["mode"] == mode, f"a mirror is behind: {report}"

        await asyncio.gather(*(visitor() for _ in range(VISITORS)))

    def _request(self, mode):
        with closing(HTTPConnection("127.0.0.1", self._port, timeout=120)) as connection:
            connection.request("GET", f"/{mode}")
            response = connection.getresponse()
            assert response.status == 200, response.read()
            return json.load(response)


def start_server(name, port, cluster, cleanup, packages):
    variables = environment(
        EVENKEEL_GATEWAY=f"localhost:{cluster.port}",
        EVENKEEL_CA=cluster.ca_file,
        EVENKEEL_TOKEN_FILE=str(cluster.token_file),
        PYTHONPATH=os.pathsep.join([str(HERE), *packages]),
        PYTHONDONTWRITEBYTECODE="1",
        WORKERS_USE="gevent" if "gevent" in name else name,
        PORT=str(port),
        HOME=str(cluster.folder),
        XDG_RUNTIME_DIR=str(cluster.folder),
    )
    (cluster.folder / "results").mkdir()
    command = [sys.executable, *SET_UPS[name].format(port=port, workers=WORKERS).split()]
    with (cluster.folder / "server.log").open("w") as log:
        server = subprocess.Popen(
            command, cwd=cluster.folder, env=variables, stdout=log, stderr=log, start_new_session=True
        )
    cleanup.callback(kill_with_workers, server)


def kill_with_workers(server):
    with suppress(ProcessLookupError):
        os.killpg(server.pid, signal.SIGKILL)
    server.wait()


async def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


async def fail_over(cluster):
    """Kills the broker that leads the most partitions, and restarts the gateway."""

    async def leaders():
        status, body = await cluster.http("GET", "/v2/topology")
        brokers = json.loads(body)["brokers"] if status == 200 else []
        return [one["nodeId"] for one in brokers for part in one["partitions"] if part["role"].lower() == "leader"]

    nodes = await until(leaders)
    await cluster.kill(f"broker{max(nodes, key=nodes.count) or ''}")
    await cluster.kill("gateway")
    await cluster.start("gateway")


async def exercise(name, cluster, visitors):
    is_forking = name == "multiprocessing"

    def all_have_served(reports):
        return len(reports) >= 30 and len({report["pid"] for report in reports}) >= WORKERS

    await visitors.visit("first", all_have_served)
    failover = asyncio.create_task(fail_over(cluster))
    await visitors.visit("first", lambda reports: failover.done() and all_have_served(reports))
    await failover
    await cluster.put("config/mode", "second")
    await visitors.visit("second", all_have_served)
    if is_forking:
        # The parent has to advance while it forks.
        before = int(await until(lambda: cluster.get("parent")))
        forks = FORKS - len(visitors.reports)
        await visitors.visit("second", lambda reports: len(reports) >= max(forks, FORKS / 2))
        assert int(await cluster.get("parent")) > before

    tickets = sorted(report["ticket"] for report in visitors.reports)
    counter = int(await cluster.get("tickets"))
    assert tickets == list(range(1, counter + 1)), f"the counter is {counter} after {len(tickets)} increments"
    leaders = {report["pid"] for report in visitors.reports if report["leads"]}
    assert len(leaders) == (0 if is_forking else 1), f"the workers {leaders} lead"
    assert await cluster.get("leader") == ("the parent" if is_forking else "a worker")


async def run(name, binary, packages):
    began = time.monotonic()
    # On a busy machine, a leader may be silent for seconds.
    async with Cluster(binary, partitions=3, tls=True, brokers=3, lease="4s") as cluster, AsyncExitStack() as cleanup:
        await cluster.put("config/mode", "first")
        port = reserve_port(cleanup)
        visitors = Visitors(port)
        start_server(name, port, cluster, cleanup, packages)
        try:
            await until(lambda: is_listening(port))
            await exercise(name, cluster, visitors)
        except Exception:  # noqa: BLE001  # reported
            print(f"FAILED  {name}\n{traceback.format_exc()}")
            for log in sorted(cluster.folder.glob("*.log")):
                print(f"--- {log.name}\n{log.read_text(errors='replace')[-3000:]}", flush=True)
            return False
    reports = visitors.reports
    print(
        f"ok      {name}: {len(reports)} increments by {len({report['pid'] for report in reports})} processes "
        f"with grpcio {reports[0]['grpcio']} ({time.monotonic() - began:.0f} s)",
        flush=True,
    )
    return True


def main():
    parser = argparse.ArgumentParser(prog="python_servers", description=__doc__)
    parser.add_argument("--binary", required=True, help="the evenkeel that runs the cluster")
    parser.add_argument("--latest", action="store_true", help="use the latest releases of the client's dependencies")
    parser.add_argument("set_ups", nargs="+", choices=["all", *SET_UPS])
    arguments = parser.parse_args()
    names = SET_UPS if "all" in arguments.set_ups else arguments.set_ups
    with tempfile.TemporaryDirectory() as packages:
        if arguments.latest:
            install = ["install", "--quiet", "--no-deps", "--only-binary", ":all:", "--target", packages]
            subprocess.run([sys.executable, "-m", "pip", *install, *importlib.metadata.requires("evenkeel-client")], check=True)
        passed = [asyncio.run(run(name, arguments.binary, [packages])) for name in names]
    return int(not all(passed))


if __name__ == "__main__":
    sys.exit(main())
