import threading

import pytest

import evenkeel


def test_close_ends_a_watch_from_another_thread(client, name):
    watch = client.watch(name)
    threading.Timer(0.2, watch.close).start()
    assert list(watch) == []


def test_a_loop_over_a_mirror_survives_deletes(client, name):
    keys = [f"{name}/a", f"{name}/b"]
    for key in keys:
        client.put(key, "v")
    with client.mirror(name) as mirror:
        for key in mirror:
            client.delete(keys[1])
            assert mirror.wait_for(lambda mirror: len(mirror) == 1, 60) and mirror[key].value == b"v"
        with pytest.raises(KeyError):
            mirror[keys[1]]


def test_a_closed_watch_yields_nothing_more_and_loses_nothing(client, name):
    with client.watch(name) as watch:
        client.batch([evenkeel.Put(name, value) for value in "ab"])
        assert next(watch).record.value == b"a"
    assert list(watch) == []
    with client.watch(name, after=watch.cursor) as resumed:
        assert next(resumed).record.value == b"b"
