"""Watches, cursors and mirrors."""

import asyncio
import uuid

from adapter import Failure
from processes import until
from proxy import http_status, overloaded
from stage import OUTAGE_SECONDS, SHORT_TIMEOUT_MS, persist, scenario, scenario_for


@scenario
async def a_watch_delivers_each_change_once_across_an_outage(stage):
    client, proxy = await stage.proxied_client(timeout_ms=SHORT_TIMEOUT_MS)
    watch = await persist(lambda: client.watch(prefix=stage.name))
    await stage.cluster.put(stage.name, "1")
    assert (await watch.next())["value"] == "1"
    proxy.down()
    change = watch.next()
    await stage.cluster.put(stage.name, "2")
    await stage.cluster.delete(stage.name)
    assert await change.is_pending_after(OUTAGE_SECONDS)
    proxy.inject(stage.name, http_status(403), times=1)
    await proxy.up()
    assert (await change)["value"] == "2"
    assert (await watch.next())["deleted"]


@scenario_for(prefix=("watch", "prefix"), key=("watch", "key"), mirror=("mirror", "prefix"))
async def a_handle_that_a_limit_refuses_says_so_when_it_is_opened(stage, variant):
    operation, field = variant
    client, proxy = await stage.proxied_client(timeout_ms=3 * SHORT_TIMEOUT_MS)
    fault = proxy.inject("Records/Watch", overloaded())
    failure = await getattr(client, operation)(**{field: stage.name}).fails("refused", "unavailable")
    assert "at its limit" in failure.message, failure
    fault.end()
    await persist(lambda: getattr(client, operation)(**{field: stage.name}))


@scenario
async def a_mirror_opens_only_if_its_own_watch_is_admitted(stage):
    """A trial would prove nothing: another program may take the last place after it."""
    client, proxy = await stage.proxied_client(timeout_ms=3 * SHORT_TIMEOUT_MS)
    # Only a watch from a cursor names the cluster.
    proxy.inject((await stage.cluster.page(stage.name))["positions"].split("@")[0], overloaded())
    failure = await client.mirror(prefix=stage.name).fails("refused", "unavailable")
    assert "at its limit" in failure.message, failure


@scenario_for(observer="observe", pool="watch_pool", cursor="watch")
async def a_handle_that_a_limit_refuses_says_so_by_its_first_read(stage, operation):
    client, proxy = await stage.proxied_client(timeout_ms=3 * SHORT_TIMEOUT_MS)
    cursor = (await stage.cluster.page(stage.name))["positions"]
    method, fields = {
        "observe": ("Elections/Observe", {"key": stage.name}),
        "watch_pool": ("Pools/WatchPool", {"pool": stage.name}),
        "watch": ("Records/Watch", {"prefix": stage.name, "after": cursor}),
    }[operation]
    proxy.inject(method, overloaded())

    async def first_read():
        return await (await getattr(client, operation)(**fields)).next()

    try:
        # A watch that has been open would try to resume for 60 s.
        found = await asyncio.wait_for(first_read(), 45)
    except Failure as failure:
        assert failure.kind in ("refused", "unavailable") and "at its limit" in failure.message, failure
    else:
        raise AssertionError(f"expected a refusal, but it returned {found!r}")


@scenario
async def a_cursor_is_the_same_text_in_the_http_api(stage):
    client, cursor = await stage.client(), (await stage.cluster.page(stage.name))["positions"]
    await stage.cluster.batch(stage.name, "abcde")
    await stage.cluster.batch(stage.name, "fg")
    for value, reader in zip("abcdefg", ["client", "client", "http"] * 3, strict=False):
        if reader == "client":
            watch = await client.watch(prefix=stage.name, after=cursor)
            change = await watch.next()
            found, cursor = change["value"], change["cursor"]
            await watch.close()
        else:
            found, cursor = await stage.cluster.next_event(stage.name, cursor)
        assert found == value, f"{reader} delivered {found!r} in place of {value!r}"


@scenario
async def a_cursor_of_another_cluster_is_refused(stage):
    client = await stage.client()
    cursor = f"{uuid.uuid4()}@{(await stage.cluster.page(stage.name))['positions'].partition('@')[2]}"

    async def first_change():
        await (await client.watch(prefix=stage.name, after=cursor)).next()

    [failure] = await asyncio.gather(first_change(), return_exceptions=True)
    assert getattr(failure, "reason", None) == "POSITION_NOT_AVAILABLE", repr(failure)


@scenario
async def a_watch_of_one_key_sees_no_other(stage):
    client, key = await stage.client(), f"{stage.name}/a"
    await stage.cluster.colocate(f"{stage.name}/")
    watch = await client.watch(key=key)
    await stage.cluster.put(key + "b", "other")
    await stage.cluster.batch(key, "12")
    first = await watch.next()
    assert (first["key"], first["value"]) == (key, "1")
    resumed = await client.watch(key=key, after=first["cursor"])
    assert (await resumed.next())["value"] == "2"


@scenario
async def a_mirror_lists_again_after_it_has_missed_changes(stage):
    await stage.own_cluster(data="changes_retained_max = 20")
    client, proxy = await stage.proxied_client(timeout_ms=SHORT_TIMEOUT_MS)
    await stage.cluster.put("old", "v")
    mirror = await persist(lambda: client.mirror(prefix="o"))
    proxy.down()
    await stage.cluster.delete("old")
    for _ in range(10):
        await stage.cluster.batch("other", map(str, range(50)))
    await asyncio.sleep(OUTAGE_SECONDS)
    assert await mirror.contents() == {"old": "v"}
    await proxy.up()
    await until(mirror.contents, lambda contents: contents == {"other": "49"})
    assert any("/List" in exchange.path for exchange in proxy.exchanges[2:])
