"""Scans and mirrors at 1 Mbit/s. No scenario asserts a speed, and a busy machine only makes pages smaller."""

from proxy import HOLD
from stage import scenario, scenario_for

BYTES_PER_SECOND = 125_000


async def fill(stage, sizes):
    records = {f"{stage.name}/{number:02}": "v" * size for number, size in enumerate(sizes)}
    for key, value in records.items():
        await stage.cluster.put(key, value)
    return records


def pages(proxy):
    return [exchange for exchange in proxy.exchanges if exchange.path.endswith("/List")]


async def scan(client, prefix):
    return {record["key"]: record["value"] for record in await client.list(prefix=prefix)}


async def mirror(client, prefix):
    return await (await client.mirror(prefix=prefix)).contents()


@scenario_for(scan=scan, mirror=mirror)
async def pages_fit_a_slow_link(stage, read):
    # The large record takes longer than a probe for silence. No attempt times out, so a second one shows a wrong verdict.
    records = await fill(stage, [300_000] + [30_000] * 8)
    client, proxy = await stage.proxied_client(attempt_timeout_ms=30_000)
    proxy.bytes_per_second = BYTES_PER_SECOND
    assert await read(client, stage.name) == records
    assert pages(proxy)[0].pace == "start"
    beyond_a_second = [page.pace for page in pages(proxy) if page.response_bytes > BYTES_PER_SECOND * 1.1]
    assert beyond_a_second == ["large"], beyond_a_second


@scenario
async def a_page_that_timed_out_is_retried_smaller(stage):
    records = await fill(stage, [40_000] * 2)
    client, proxy = await stage.proxied_client()
    # The token of the second page has the first key.
    fault = proxy.inject(f"{stage.name}/00", HOLD, times=1)
    assert await scan(client, stage.name) == records
    paces = [page.pace for page in pages(proxy) if fault.marker in page.request]
    assert (paces[0], paces[-1]) == ("continue", "start"), paces
