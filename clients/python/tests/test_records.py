import os
import re
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

import evenkeel
from evenkeel import ABSENT, PRESENT, Client, Delete, Put, Version


def test_records_are_written_read_and_deleted(client, name):
    assert client.get(name) is None
    written = client.put(name, b"\xff\x00")
    record = client.get(name.encode())
    assert (record.value, record.version, record.revision) == (b"\xff\x00", 1, written.revision)
    assert [client.delete(name).existed for _ in range(2)] == [True, False]


def test_a_revision_outlives_a_delete_and_a_version_does_not(client, name):
    old = client.put(name, "a", expect=ABSENT)
    client.delete(name, expect=PRESENT)
    client.put(name, "b")
    for expect in (old.revision, ABSENT, Version(2)):
        with pytest.raises(evenkeel.PreconditionFailed):
            client.put(name, "c", expect=expect)
    with pytest.raises(TypeError):
        client.put(name, "c", expect=None)
    assert client.put(name, "c", expect=Version(old.version)).version == 2


def test_a_batch_is_atomic(client, name):
    with pytest.raises(evenkeel.PreconditionFailed) as failed:
        client.batch([Put(name, "a"), Delete(name, ABSENT)])
    assert failed.value.metadata["operation"] == "1"
    assert client.get(name) is None


def test_threads_share_a_client_and_a_scan_reads_all_pages(client, name):
    keys = [f"{name}/{number:02}".encode() for number in range(25)]
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda key: client.put(key, key), keys))
    assert [record.value for record in client.scan(name, page_size=4)] == keys


def test_bad_input_gets_a_typed_error(client):
    for key, value, reason in [("", "v", "EMPTY_KEY"), ("k", bytes(2 << 20), "VALUE_TOO_LARGE")]:
        with pytest.raises(evenkeel.InvalidArgument) as refused:
            client.put(key, value)
        assert refused.value.reason == reason
    for gateways in ([], "", "https://localhost:1", "::1"):
        with pytest.raises(ValueError):
            Client(gateways)
    with pytest.raises(ValueError):
        evenkeel.Cursor.parse("1:x")
    with pytest.raises(evenkeel.InvalidArgument):
        client.watch("prefix", key="key")
    with pytest.raises(ValueError, match="unencrypted"):
        Client("gateway.invalid", token="secret")


def test_the_readme_runs():
    blocks = re.findall(r"```python\n(.*?)```", (Path(__file__).parents[1] / "README.md").read_text(), re.DOTALL)
    ran = subprocess.run([sys.executable, "-c", "".join(blocks)], capture_output=True, timeout=120, check=False)
    assert ran.returncode == 0, ran.stderr.decode()


def test_tls_and_tokens(name):
    folder = Path(os.environ["SECURED_FOLDER"])
    gateway = os.environ["SECURED_GATEWAY"]
    tls = evenkeel.Tls(folder / "ca.crt")
    writer, reader = (
        Client(gateway, tls=tls, token=(folder / f"{who}.token").read_text()) for who in ("writer", "reader")
    )
    writer.put(name, "v")
    assert reader.get(name).value == b"v"
    with pytest.raises(evenkeel.PermissionDenied):
        reader.put(name, "w")
    with pytest.raises(evenkeel.Unauthenticated):
        Client(gateway, tls=tls).get(name)
    with pytest.raises(evenkeel.Unavailable):
        Client(gateway, tls=evenkeel.Tls(), timeout=1).put(name, "w")


def test_streams_name_a_wrong_or_missing_ca(name, caplog, until):
    gateway = os.environ["SECURED_GATEWAY"]
    with pytest.raises(evenkeel.Unavailable, match=r"^cannot connect .* not from a trusted CA"):
        Client(gateway, tls=evenkeel.Tls(), timeout=60).watch(key=name)
    with Client(gateway) as client, client.observe(name) as observer:
        threading.Thread(target=list, args=[observer], daemon=True).start()
        until(lambda: "accepts only TLS" in caplog.text)


def test_unusable_credentials_are_named_at_once(tmp_path):
    ca = Path(os.environ["SECURED_FOLDER"]) / "ca.crt"
    bad = tmp_path / "unusable"
    for content, settings in [
        (ca.read_bytes().replace(b"\n", b" "), {"tls": evenkeel.Tls(bad)}),
        (b"no key", {"tls": evenkeel.Tls(ca, ca, bad)}),
        ("token".encode("utf-16"), {"token_file": bad}),
    ]:
        bad.write_bytes(content)
        with pytest.raises(ValueError, match=str(bad)):
            Client(**settings)


def test_credentials_come_from_variables_and_are_reloaded(name, tmp_path, monkeypatch, proxy, until):
    folder = Path(os.environ["SECURED_FOLDER"])
    token = tmp_path / "token"
    token.write_text((folder / "reader.token").read_text())
    monkeypatch.setenv("EVENKEEL_TOKEN_FILE", str(token))
    with monkeypatch.context() as proxied:
        proxied.setenv("grpc_proxy", f"http://{proxy.address}")
        proxied.setenv("no_grpc_proxy", "nothing.invalid")
        assert Client().get(name) is None and not proxy._sockets
    monkeypatch.setenv("EVENKEEL_CA", str(folder / "ca.crt"))
    client = Client(os.environ["SECURED_GATEWAY"])

    def may_write():
        with suppress(evenkeel.PermissionDenied):
            return client.put(name, "v")

    assert not may_write()
    token.write_text((folder / "writer.token").read_text())
    until(may_write)
