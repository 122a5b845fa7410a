"""One application for every Python server: a ledger of increments, one election and one mirror.

As most applications do, it makes its client, writes, and opens its mirror on import, which may be before a fork. A request
names the value that the mirror should reach. Run as a program, it forks for each request, with `multiprocessing`.
"""

import os

if os.environ.get("WORKERS_USE") == "gevent":
    import gevent.monkey

    gevent.monkey.patch_all()
    import grpc.experimental.gevent

    grpc.experimental.gevent.init_gevent()

import asyncio
import itertools
import json
import multiprocessing
import socketserver
import threading
import time
import traceback
from contextlib import suppress
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

import evenkeel
import evenkeel.aio
import grpc

SECONDS = 40

client = evenkeel.Client(timeout=SECONDS)
aio_client = evenkeel.aio.Client(timeout=SECONDS)
config = client.mirror("config/")
assert "config/mode" in config
with client.lock("migration"):
    client.increment("imports")
assert client.pool("migration")
# Each by process id.
leaderships = {}
campaigns = {}
aio_mirrors = {}


def report(ticket, mirror):
    leadership = leaderships.get(os.getpid())
    return {
        "pid": os.getpid(),
        "ticket": ticket,
        "leads": bool(leadership and leadership.is_held),
        "mode": mirror["config/mode"].value.decode(),
        "grpcio": grpc.__version__,
    }


def is_first_visit():
    visit = object()
    return campaigns.setdefault(os.getpid(), visit) is visit


def visit(mode):
    # Workers that share request ids each win if this is their first write, and if their values are the same.
    if is_first_visit():
        with suppress(evenkeel.LockTimeout):
            leaderships[os.getpid()] = client.campaign("leader", "a worker", ttl=SECONDS, wait=0)
    ticket = client.increment("tickets")
    config.wait_for(lambda config: config["config/mode"].value == mode.encode(), SECONDS)
    return report(ticket, config)


def as_wsgi(handle):
    def wsgi(request, respond):
        body = json.dumps(handle(request["PATH_INFO"][1:])).encode()
        respond("200 OK", [("Content-Length", str(len(body)))])
        return [body]

    return wsgi


wsgi = as_wsgi(visit)


async def asgi(request, _, send):
    if is_first_visit():
        aio_mirrors[os.getpid()] = asyncio.ensure_future(aio_client.mirror("config/"))
        with suppress(evenkeel.LockTimeout):
            leaderships[os.getpid()] = await aio_client.campaign("leader", "a worker", ttl=SECONDS, wait=0)
    ticket = await aio_client.increment("tickets")
    mirror = await aio_mirrors[os.getpid()]
    await mirror.wait_for(lambda mirror: mirror["config/mode"].value == request["path"][1:].encode(), SECONDS)
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": json.dumps(report(ticket, mirror)).encode()})


class QuietHandler(WSGIRequestHandler):
    def log_message(self, *_):
        pass


class ThreadedServer(socketserver.ThreadingMixIn, WSGIServer):
    pass


class ForkingServer(WSGIServer):
    def process_request(self, request, address):
        multiprocessing.get_context("fork").Process(target=super().process_request, args=[request, address]).start()
        self.close_request(request)


def work_through_forks(leadership):
    """The parent's calls, streams and renewals go on."""
    try:
        with client.lock("parent", timeout=SECONDS) as lock, client.watch("parent") as watch:
            for count in itertools.count(1):
                assert client.increment("parent") == count == int(next(watch).record.value)
                assert lock.is_held and leadership.is_held
                time.sleep(0.02)
    finally:
        traceback.print_exc()
        os._exit(1)


def serve(kind, application):
    with kind(("127.0.0.1", int(os.environ["PORT"])), QuietHandler) as server:
        server.set_app(application)
        server.serve_forever()


if os.environ.get("WORKERS_USE") == "celery":
    from celery import Celery, signals

    # The queue is in the memory of Celery's main process, so a thread of that process takes the requests.
    celery = Celery("application", broker="memory://", backend=f"file://{os.getcwd()}/results")
    celery.conf.update(broker_transport_options={"polling_interval": 0.02}, worker_prefetch_multiplier=0)
    task = celery.task(visit, name="visit")

    @signals.worker_ready.connect
    def take_requests(**_):
        application = as_wsgi(lambda mode: task.delay(mode).get(100, interval=0.02, disable_sync_subtasks=False))
        threading.Thread(target=serve, args=[ThreadedServer, application], daemon=True).start()


if __name__ == "__main__":
    threading.Thread(target=work_through_forks, args=[client.campaign("leader", "the parent", ttl=SECONDS)]).start()
    serve(ForkingServer, wsgi)
