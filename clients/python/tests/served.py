"""An application that opens its handles on import, for the servers of test_servers.py."""

import os

import evenkeel
import evenkeel.aio

KEY = os.environ["KEY"]
client, aio = evenkeel.Client(), evenkeel.aio.Client()
mirror, lock = client.mirror(KEY), client.lock(KEY)


def wsgi(_, respond):
    with client.lock(f"{KEY}-request"):
        count = client.increment(KEY)
    assert not lock.is_held and mirror.wait_for(lambda mirror: KEY in mirror and mirror[KEY].version == count, 60)
    respond("200 OK", [])
    return [mirror[KEY].value]


async def asgi(_, __, send):
    async with aio.lock(f"{KEY}-request") as held:
        count = await held.increment(KEY)
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": b"%d" % count})
