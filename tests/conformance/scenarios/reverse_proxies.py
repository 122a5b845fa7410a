"""Behind Debian's nginx and haproxy: with the configurations in deploy/, and with their defaults."""

import asyncio
import json
import re
import shutil
from pathlib import Path

from adapter import Failure
from processes import reserve_port, start, until
from proxy import DISCONNECT
from stage import TTL_MS, heavy_scenario, outlast_ttl, scenario_for

DEPLOY = Path(__file__).parents[3] / "deploy"
DEFAULTS = {
    "nginx": "server {{ listen 127.0.0.1:{port} http2; location / {{ grpc_pass grpc://{upstream}; }} }}",
    "haproxy": "listen grpc\n mode http\n bind 127.0.0.1:{port} proto h2\n server gateway {upstream} proto h2\n",
}


async def run(stage, program, configuration, port):
    path = shutil.which(program) or shutil.which(program, path="/usr/sbin")
    assert path, f"this scenario needs {program}; install Debian's package"
    file = stage.cluster.folder / f"{stage.name}.conf"
    log = file.with_suffix(".log")
    if program == "nginx":
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        folders = "".join(f"{kind}_temp_path {file}.{kind};" for kind in kinds)
        main = f"daemon off; master_process off; pid {file}.pid; events {{}}"
        file.write_text(f"{main} http {{ access_log off; {folders}\n{configuration}\n}}")
        process = await start([path, "-e", "stderr", "-c", file], log, stage.cleanup)
    else:
        file.write_text(f"global\n maxconn 100\n nbthread 1\n{configuration}")
        process = await start([path, "-db", "-f", file], log, stage.cleanup)

    async def listens():
        assert process.returncode is None, log.read_text()
        [result] = await asyncio.gather(asyncio.open_connection("127.0.0.1", port), return_exceptions=True)
        return not isinstance(result, OSError) and not result[1].close()

    await until(listens)


def shipped(stage, program, port, api_port, first=None):
    """The file in deploy/, with our ports and certificates. Of its three gateways, the first is down, or has these ports."""
    cluster, dead = stage.cluster, reserve_port(stage.cleanup)
    ca = cluster.folder / "ca"
    for source, name in (("gateway-0.crt", "proxy.crt"), ("gateway-0.key", "proxy.crt.key")):
        shutil.copy(ca / source, ca / name)
    text = (DEPLOY / {"nginx": "nginx.conf", "haproxy": "haproxy.cfg"}[program]).read_text()
    for pattern, replacement in (
        ("/etc/evenkeel", str(ca)),
        (r"a\.example\.net:(\d+)", lambda found: f"127.0.0.1:{first[found[1]] if first else dead}"),
        (r"[bc]\.example\.net:(\d+)", lambda found: f"127.0.0.1:{cluster.gateway_ports[found[1]]}"),
        (r"(listen |bind :)26500", rf"\g<1>{port}"),
        (r"(listen |bind :)8080", rf"\g<1>{api_port}"),
        (r"(listen|bind) :?(?=\d)", r"\1 127.0.0.1:"),
    ):
        text, count = re.subn(pattern, replacement, text)
        assert count, pattern
    return text


@scenario_for(nginx="nginx", haproxy="haproxy")
async def a_reverse_proxy_that_loses_the_gateway_refuses_nothing(stage, program):
    proxy, port = await stage.proxy(), reserve_port(stage.cleanup)
    await run(stage, program, DEFAULTS[program].format(port=port, upstream=proxy.address), port)
    client, fault = await stage.client(f"127.0.0.1:{port}"), proxy.inject(stage.name, DISCONNECT, times=1)
    assert await client.increment(key=stage.name) == 1
    assert fault.struck.is_set() and await stage.cluster.get(stage.name) == "1"


@scenario_for(nginx="nginx", haproxy="haproxy")
async def the_shipped_reverse_proxy_passes_everything(stage, program):
    await stage.own_cluster(tls=True)
    cluster, port, api_port = stage.cluster, reserve_port(stage.cleanup), reserve_port(stage.cleanup)
    await run(stage, program, shipped(stage, program, port, api_port), port)
    client = await stage.client(f"localhost:{port}")
    await client.batch(operations=[{"put": {"key": "large", "value": "x" * 700_000}}] * 2)
    await client.put(key="large", value="v", if_absent=True).fails("refused", reason="PRECONDITION_FAILED")

    rows = cluster.folder / "rows.jsonl"
    rows.write_text("".join(json.dumps({"id": f"row/{row}", "text": "x" * 20_000}) + "\n" for row in range(100)))
    connection = ["--gateway", f"localhost:{port}", "--ca", cluster.ca_file, "--token-file", cluster.token_file]
    await cluster.run("import", rows, "--key", "id", *connection)
    assert await cluster.get("row/99")

    await until(lambda: cluster.http("GET", "/v2/topology", port=api_port), lambda response: response[0] == 200)
    batch = json.dumps({"operations": [{"put": {"key": "large", "value": "x" * 700_000}}] * 2})
    assert (await cluster.http("POST", "/v2/batch", batch, port=api_port))[0] == 200

    lock, watch = await client.lock_key(key="lock", ttl_ms=TTL_MS), await client.watch(prefix="watched")
    cursor, change = (await cluster.page("watched"))["positions"], watch.next()
    await outlast_ttl()
    assert not await lock.lost()
    await cluster.kill("gateway")
    await cluster.start("gateway")
    await client.put(key="watched", value="v")
    assert (await change)["value"] == "v"
    await until(lambda: cluster.http("GET", "/v2/topology", port=api_port), lambda response: response[0] == 200)
    assert (await cluster.next_event("watched", cursor, api_port))[0] == "v"


@heavy_scenario
async def watches_that_fill_a_connection_cost_no_call_and_no_lock(stage):
    streams, port = 8, reserve_port(stage.cleanup)
    limited = DEFAULTS["nginx"].replace("location", f"http2_max_concurrent_streams {streams}; location")
    await run(stage, "nginx", limited.format(port=port, upstream=f"127.0.0.1:{stage.cluster.port}"), port)
    client = await stage.client(f"127.0.0.1:{port}", stateful=True, timeout_ms=10_000)
    lock = await client.lock_key(key=f"{stage.name}.lock", ttl_ms=TTL_MS)

    async def follow():
        watch = await client.watch(key=stage.name)
        await watch.next()

        async def read_on():
            while True:
                await watch.next()

        readers.append(asyncio.create_task(read_on()))

    async def change():
        """Also keeps the watches' connection from seeming silent."""
        while True:
            await client.put(key=stage.name, value="v")
            await asyncio.sleep(0.1)

    readers, writer = [], asyncio.create_task(change())
    ttl = asyncio.create_task(outlast_ttl())
    try:
        for _ in range(streams):
            await follow()
        # A client may also find another connection for it.
        [result] = await asyncio.gather(asyncio.wait_for(follow(), 90), return_exceptions=True)
        assert result is None or (isinstance(result, Failure) and "proxy" in result.message), repr(result)
        await ttl
        assert not writer.done(), writer.exception()
        assert not await lock.lost()
    finally:
        for task in (writer, ttl, *readers):
            task.cancel()
        await asyncio.gather(writer, ttl, *readers, return_exceptions=True)


@heavy_scenario
async def the_shipped_reverse_proxy_takes_an_isolated_gateway_only_as_the_last(stage):
    await stage.own_cluster(tls=True)
    cluster, port, api_port = stage.cluster, reserve_port(stage.cleanup), reserve_port(stage.cleanup)
    isolated = cluster.gateway_ports
    await cluster.replace_gateway()
    await run(stage, "haproxy", shipped(stage, "haproxy", port, api_port, isolated), port)

    async def statuses(path):
        responses = await asyncio.gather(*(cluster.http("GET", path, port=api_port) for _ in range(6)))
        return {status for status, _ in responses}

    await until(lambda: statuses("/v2/records/missing"), lambda found: found == {404})
    await cluster.kill("gateway")
    await until(lambda: statuses("/v2/topology"), lambda found: found == {200})
