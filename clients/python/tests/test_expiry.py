import time

import pytest

import evenkeel
from evenkeel import PRESENT, Check, Increment, Put, Touch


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


def test_a_key_lock_refuses_to_change_its_own_ttl(client, name):
    with client.lock_key(name, ttl=60) as lock:
        for operation in (Put(name, "v", ttl=5), evenkeel.SetTtl(name, None), Increment(name)):
            with pytest.raises(evenkeel.Refused) as refused:
                lock.batch([operation])
            assert refused.value.reason == "KEY_LOCKED"
        assert client.get(name).ttl == 60
