"""What an election adds to a key lock."""

from stage import LONG_TTL_MS, OUTAGE_SECONDS, SHORT_TIMEOUT_MS, persist, scenario


def campaign(client, stage, value):
    return client.campaign(key=stage.name, value=value, ttl_ms=LONG_TTL_MS)


async def next_leader(observer):
    """Between two leaders there may be none."""
    return await observer.next() or await observer.next()


@scenario
async def observers_follow_leaders_and_their_values(stage):
    client = await stage.client()
    observer = await client.observe(key=stage.name)
    assert await observer.next() is None
    first = await campaign(client, stage, "a")
    assert await observer.next() == {"value": "a", "token": first.token}
    candidate = campaign(client, stage, "b")
    await first.proclaim(value="a2")
    for other in (observer, await client.observe(key=stage.name)):
        assert await other.next() == {"value": "a2", "token": first.token}
    await first.close()
    second = await candidate
    assert await next_leader(observer) == {"value": "b", "token": second.token}
    await first.proclaim(value="late").fails("refused", reason="FENCED")
    await second.close()
    assert await observer.next() is None


@scenario
async def a_restored_lock_is_no_leader_and_keeps_candidates_waiting(stage):
    # A restore writes a lock as an ordinary record.
    await stage.cluster.put(stage.name, "restored", LONG_TTL_MS)
    observer = await (await stage.client()).observe(key=stage.name)
    assert await observer.next() is None
    client, proxy = await stage.proxied_client()
    candidate = campaign(client, stage, "a")
    assert await candidate.is_pending_after(4)
    assert len(proxy.exchanges) < 10, "the candidate takes the key for free"
    await stage.cluster.delete(stage.name)
    assert await observer.next() == {"value": "a", "token": (await candidate).token}


@scenario
async def a_deposed_leader_cannot_proclaim(stage):
    client = await stage.client()
    first = await campaign(client, stage, "a")
    await stage.cluster.delete(stage.name)
    second = await campaign(client, stage, "b")
    await first.proclaim(value="late").fails("refused", reason="FENCED")
    await first.close()
    assert await stage.cluster.get(stage.name) == "b" and not await second.lost()


@scenario
async def an_observer_outlasts_an_outage(stage):
    leader = await campaign(await stage.client(), stage, "a")
    client, proxy = await stage.proxied_client(timeout_ms=SHORT_TIMEOUT_MS)
    observer = await persist(lambda: client.observe(key=stage.name))
    assert (await observer.next())["value"] == "a"
    proxy.down()
    change = observer.next()
    assert await change.is_pending_after(OUTAGE_SECONDS)
    await proxy.up()
    assert await change.is_pending_after(4), "an unchanged leader was reported again"
    await leader.proclaim(value="b")
    assert await change == {"value": "b", "token": leader.token}
