import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import evenkeel
from evenkeel import PRESENT, Check, Client, Increment, Put, Touch


def test_a_record_expires_once_and_not_early(client, name):
    with client.watch(name) as watch:
        sent = time.monotonic()
        client.put(name, "v", ttl=1.5)
        assert next(watch).record.ttl == 1.5
        assert next(watch).expired and time.monotonic() - sent >= 1.5
    with pytest.raises(evenkeel.PreconditionFailed):
        client.touch(name)
    for ttl in (0, -1, 0.5, float("inf")):
        with pytest.raises(evenkeel.InvalidArgument, match="365 days"):
            client.put(name, "v", ttl=ttl)


def test_a_batch_spans_colocated_keys(client, name):
    client.colocate(f"{name}/")
    assert evenkeel.Colocation(f"{name}/", 1) in client.colocations()
    a, b = f"{name}/42/a", f"{name}/42/lines/1"
    done = client.batch([Put(a, "x", ttl=60), Check(a, PRESENT), Touch(a), Increment(b, by=2)])
    assert [one.value for one in done] == [None, None, None, 2] and client.increment(b, -5) == -3
    with pytest.raises(evenkeel.Refused) as refused:
        client.increment(a)
    assert refused.value.reason == "NOT_A_NUMBER"


def test_a_session_outlives_its_ttl_until_it_is_cut_off(client, proxy, name, until):
    with Client(proxy.address).session(ttl=3) as session:
        for _ in range(2):
            session.put(name, "v")
        assert not session.lost.wait(5) and client.get(name).version == 2
        proxy.cut()
        until(lambda: client.get(name) is None)
        assert session.lost.is_set()


def test_a_key_lock_has_one_holder_and_leaves_nothing(client, name):
    client.colocate(name, 0)

    def hold(_):
        with client.lock_key(f"{name}/lock", ttl=30) as lock:
            with pytest.raises(evenkeel.LockTimeout):
                client.lock_key(f"{name}/lock", wait=0)
            return lock.increment(f"{name}/count"), lock

    with ThreadPoolExecutor(4) as threads:
        locks = [lock for _, lock in sorted(threads.map(hold, range(8)))]
    assert [lock.token for lock in locks] == sorted({lock.token for lock in locks})
    with pytest.raises(evenkeel.Fenced):
        locks[-1].put(f"{name}/count", "late")
    assert [record.value for record in client.scan(name)] == [b"8"]
