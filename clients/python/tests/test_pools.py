import threading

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


def test_a_pool_serves_as_a_registry(client, name):
    member = client.join(name, shards=0, info="a:1", load=ignore, unload=ignore)
    with client.watch_pool(name) as pools:
        assert [member.info for member in next(pools).members] == ["a:1"]
        member.leave()
        assert any(not pool.members for pool in pools)


def test_a_callback_may_close_the_client(client, name, until):
    own = Client()
    assert own.join(name, shards=1, load=lambda _: own.close(), unload=ignore, timeout=300).wait(60)
    until(lambda: not client.pool(name).members)


def test_the_fence_of_a_job_comes_from_its_variable(client, name, monkeypatch):
    with client.lock(name, timeout=300) as first:
        assert client.try_lock(name) is None
        assert first.is_held
        monkeypatch.setenv("EVENKEEL_FENCE", f"{name}/0/{first.token}")
    with client.lock(name), pytest.raises(evenkeel.Fenced):
        Client().put(name, "late")
