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


def test_an_exception_in_a_callback_stops_the_member(client, name):
    member = client.join(name, shards=1, load=lambda _: 1 / 0, unload=ignore)
    with pytest.raises(ZeroDivisionError):
        member.wait(60)


def test_a_lock_has_one_holder_and_fences_the_last(client, name):
    with client.lock(name, wait=0, timeout=60) as first:
        first.put(name, "first")
        with pytest.raises(evenkeel.LockTimeout):
            client.lock(name, wait=0.2)
        assert first.is_held
    assert first.lost.is_set() and not first.is_held
    with client.lock(name) as second:
        assert second.get(name).value == b"first"
        with pytest.raises(evenkeel.Fenced):
            first.put(name, "late")
