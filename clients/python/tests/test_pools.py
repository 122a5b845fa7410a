import threading
import time

import pytest

import evenkeel
from evenkeel import Client


def ignore(grant):
    pass


def test_a_leaving_member_unloads_before_the_next_loads(client, name, until):
    events = []

    def join(who):
        load, unload = (lambda grant, what=what: events.append((grant.shard, who, what)) for what in ("load", "unload"))
        return client.join(name, shards=3, name=who, load=load, unload=unload, timeout=60)

    first = join("a")
    until(lambda: len(first.owned) == 3)
    with join("b") as second:
        first.leave()
        until(lambda: len(second.owned) == 3)
        assert [event[1:] for event in events if event[0] == 2] == [("a", "load"), ("a", "unload"), ("b", "load")]


def test_a_different_shard_count_is_refused(client, name):
    with client.join(name, shards=2, load=ignore, unload=ignore), pytest.raises(evenkeel.Refused) as refused:
        client.join(name, shards=3, load=ignore, unload=ignore)
    assert refused.value.reason == "SHARDS_DIFFER"


def test_a_member_that_is_cut_off_unloads_and_joins_again(proxy, name, until):
    unloaded = threading.Event()
    near = Client(proxy.address, timeout=60)
    with near.join(name, shards=1, load=ignore, unload=lambda _: unloaded.set(), timeout=4) as member:
        until(lambda: member.owned)
        old_id, [old] = member.id, member.owned
        proxy.cut()
        assert unloaded.wait(60)
        proxy.restore()
        until(lambda: member.owned)
        assert member.id != old_id and member.owned[0].token > old.token


def test_a_shard_that_fails_goes_to_another_member_and_harms_no_other(client, name, until):
    running = {}

    def load(grant):
        running[grant.shard] = 1 / grant.shard

    with client.join(name, shards=3, load=load, unload=lambda grant: running.pop(grant.shard), timeout=60) as picky:
        until(lambda: len(picky.owned) == 2)
        with client.join(name, shards=3, name="sound", info="a:1", load=ignore, unload=ignore) as sound:
            until(lambda: sound.owned)
            assert client.pool(name).owner(0).info == "a:1" and sorted(running) == [1, 2]


def test_an_unload_that_must_succeed_and_raises_stops_the_member(client, name, until):
    member = client.join(name, shards=1, load=ignore, unload=lambda _: 1 / 0)
    until(lambda: member.owned)
    with pytest.raises(ZeroDivisionError):
        member.leave()


def test_a_hanging_load_holds_up_neither_unloads_nor_the_next_lease(proxy, name, until):
    hang, unloaded = threading.Event(), []
    load, unload = lambda grant: grant.shard == 1 and hang.wait(), lambda grant: unloaded.append(grant.shard)
    with Client(proxy.address).join(name, shards=2, load=load, unload=unload, timeout=4, workers=1) as member:
        until(lambda: member.owned)
        old_id = member.id
        proxy.cut()
        until(lambda: unloaded == [0] and member.id != old_id)
        proxy.restore()
        hang.set()
        until(lambda: len(member.owned) == 2)
        assert unloaded[:2] == [0, 1]


def test_a_callback_may_leave(client, name):
    joined = threading.Event()
    member = client.join(name, shards=1, load=lambda _: joined.wait() and member.leave(), unload=ignore)
    joined.set()
    assert member.wait(60)


def test_a_hidden_coroutine_is_refused(client, name):
    async def load():
        pass

    with pytest.raises(TypeError, match="evenkeel.aio"):
        client.join(name, shards=1, load=lambda _: load(), unload=ignore).wait(60)


def test_a_wait_bounds_a_lock_behind_a_silent_gateway(proxy, name):
    proxy.drops_responses, began = True, time.monotonic()
    with pytest.raises(evenkeel.Unavailable):
        Client(proxy.address, timeout=600).try_lock(name)
    assert time.monotonic() - began < 60


def test_a_pool_serves_as_a_registry(client, name):
    member = client.join(name, shards=0, info="a:1", load=ignore, unload=ignore)
    with client.watch_pool(name) as pools:
        assert [member.info for member in next(pools).members] == ["a:1"]
        member.leave()
        assert any(not pool.members for pool in pools)


def test_a_lock_has_one_holder_and_fences_the_last(client, name, monkeypatch):
    with client.lock(name, wait=0, timeout=60) as first:
        first.put(name, "first")
        with pytest.raises(evenkeel.LockTimeout):
            client.lock(name, wait=0.2)
        assert first.is_held and client.try_lock(name) is None
    assert first.lost.is_set() and not first.is_held
    with client.lock(name) as second:
        monkeypatch.setenv("EVENKEEL_FENCE", f"{name}/0/{first.token}")
        for late in (first, Client()):
            with pytest.raises(evenkeel.Fenced):
                late.put(name, "late")
        assert second.get(name).value == b"first"
