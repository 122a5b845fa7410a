import os
import threading
import uuid

import pytest

import evenkeel
from evenkeel import Client, Cursor


def test_a_watch_resumes_after_a_cut_and_from_its_cursor(client, proxy, name):
    with Client(proxy.address, timeout=60) as near, near.watch(name) as watch:
        client.put(name, "1")
        assert next(watch).record.value == b"1"
        proxy.cut()
        client.put(name, "2")
        client.put(name, "3")
        threading.Timer(0.3, proxy.restore).start()
        assert next(watch).record.value == b"2"
        stored = str(watch.cursor)
    client.delete(name)
    with client.watch(name, after=Cursor.parse(stored)) as watch:
        assert next(watch).record.value == b"3"
        assert next(watch).deleted


def test_close_ends_a_watch_from_another_thread(client, name):
    watch = client.watch(name)
    threading.Timer(0.2, watch.close).start()
    assert list(watch) == []


def test_a_cursor_of_another_cluster_is_refused(client):
    with pytest.raises(evenkeel.PositionNotAvailable):
        next(client.watch(after=Cursor(str(uuid.uuid4()), {1: 1})))
    with pytest.raises(ValueError):
        Cursor.parse("1:x")


def test_a_mirror_lists_again_when_it_has_missed_changes(client, proxy, name):
    client.put(f"{name}/old", "v")
    with Client(proxy.address, timeout=60) as near, near.mirror(name) as mirror:
        assert mirror[f"{name}/old"].value == b"v"
        client.put(f"{name}/count", "0")
        assert mirror.wait_for(lambda mirror: len(mirror) == 2, 60)
        proxy.cut()
        before = client.page(name).cursor
        client.delete(f"{name}/old")
        for _ in range(int(os.environ["CHANGES_RETAINED"]) * 20):
            last = client.put(f"{name}/count", "more")
        with pytest.raises(evenkeel.PositionNotAvailable):
            list(client.watch(name, after=before))
        proxy.restore()
        assert mirror.wait_for(lambda mirror: mirror[f"{name}/count"].version == last.version, 60)
        assert list(mirror) == [f"{name}/count".encode()]


def test_every_cursor_inside_a_batch_resumes_exactly(client, name):
    cursor = client.page(name).cursor
    client.batch([evenkeel.Put(name, value) for value in "abc"])
    client.put(name, "d")
    for value in "abcd":
        with client.watch(name, after=Cursor.parse(str(cursor))) as watch:
            assert next(watch).record.value == value.encode()
            cursor = watch.cursor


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
