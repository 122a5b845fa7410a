"""Forks, snapshots and green threads. tests/e2e/interfaces/python_servers has the real servers."""

import copy
from concurrent.futures import ThreadPoolExecutor

import pytest
from programs import run

import evenkeel
from evenkeel._process import this_process

GEVENT = "import gevent.monkey; gevent.monkey.patch_all()\n"
INIT_GEVENT = GEVENT + "import grpc.experimental.gevent; grpc.experimental.gevent.init_gevent()\n"
EVENTLET = "import eventlet; eventlet.monkey_patch()\n"


# A fork without hooks is safe only while no stream is open.
FORK_WITHOUT_STREAM = """
def fork_once_the_stream_has_closed():
    # As a proxy ends an idle stream.
    for carrier in list(client._gateways.streams._carriers.values()):
        carrier.call.cancel()
    # The stream's threads in grpcio outlive the client's own, and a child hangs if one is at work during the fork.
    while threading.active_count() > 1:
        time.sleep(0.02)
    return fork_without_hooks()
"""


@pytest.mark.parametrize("fork", ["os.fork", "fork_once_the_stream_has_closed"])
def test_both_sides_of_a_fork_write(client, name, fork):
    program = f"""
client.increment(name)
for _ in range(2):
    in_child(lambda: client.increment(name), {fork})
client.increment(name)
"""
    assert run(FORK_WITHOUT_STREAM + program, name) == "" and client.get(name).value == b"4"


@pytest.fixture(params=[None, "true"])
def fork_support(request, monkeypatch):
    """With `true`, grpcio has hooks of its own."""
    monkeypatch.delenv("GRPC_ENABLE_FORK_SUPPORT", raising=False)
    if request.param:
        monkeypatch.setenv("GRPC_ENABLE_FORK_SUPPORT", request.param)


SOCKETS = """
def sockets():
    import contextlib, pathlib, stat
    inodes = {}
    for one in pathlib.Path("/proc/self/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            if int(one.name) > 2 and stat.S_ISSOCK((status := one.stat()).st_mode):
                inodes[int(one.name)] = status.st_ino
    return inodes
"""
UWSGI_MASTER = """
import os, sys, types
sys.modules["uwsgi"] = types.SimpleNamespace(worker_id=lambda master=os.getpid(): os.getpid() - master, mule_id=int)
"""


@pytest.mark.parametrize(("first", "fork"), [("", "os.fork"), (UWSGI_MASTER, "ctypes.PyDLL(None).fork")])
@pytest.mark.parametrize("work", ["client.increment(name)", "with client.lock(name), client.observe(name): pass"])
def test_no_connection_crosses_a_fork(name, first, fork, work, fork_support):
    # The child could read from it or write to it.
    program = f"""
{SOCKETS}
{work}
before = set(sockets().values())
in_child(lambda: client.increment(name), {fork})
# The parent may have connected again since, for work in the background.
assert before.isdisjoint(sockets().values())
"""
    assert run(program, name, first) == ""


def test_an_idle_stream_delays_neither_a_fork_nor_the_exit(client, name, fork_support):
    # `run` gives up sooner than any of these waits.
    program = """
import atexit
evenkeel._process._RESPONSE_SECONDS = evenkeel._process._DRAIN_SECONDS = 600
evenkeel._lane.review_interval = lambda: 600
client.increment(name)
assert has_stream(client._gateways.streams)
in_child(lambda: client.increment(name))
client.increment(name)
atexit.register(client.increment, name)
atexit.register(evenkeel.Client(timeout=60).increment, name)
"""
    assert run(program, name) == "" and client.get(name).value == b"5"


def test_a_process_that_can_start_no_thread_makes_single_calls(client, name):
    program = """
def refuse(_):
    raise RuntimeError("can't start new thread")

threading.Thread.start = refuse
client.increment(name)
assert client.get(name) and not has_stream(client._gateways.streams)
"""
    assert run(program, name) == "" and client.get(name).value == b"1"


@pytest.mark.parametrize("first", ["", INIT_GEVENT])
def test_a_parent_with_an_open_stream_goes_on_after_each_fork(client, name, first, fork_support):
    program = """
with client.lock(name, timeout=300) as lock, client.mirror(name) as mirror, client.watch(name) as watch:
    client.put(name, "0")
    next(watch)
    for count in range(2, 12, 2):
        while not has_stream(client._gateways.streams):
            client.get(name)
        in_child(lambda: client.increment(name))
        assert client.increment(name) == count
        assert [int(next(watch).record.value) for _ in range(2)] == [count - 1, count]
        assert mirror.wait_for(lambda mirror: int(mirror[name].value) == count, 60)
    assert lock.is_held
"""
    assert run(program, name, first) == "" and client.get(name).value == b"10"


@pytest.mark.parametrize("setting", [None, "true", "false"])
def test_a_child_writes_nothing_to_the_descriptors_of_inherited_connections(name, setting, monkeypatch):
    monkeypatch.delenv("GRPC_ENABLE_FORK_SUPPORT", raising=False)
    if setting:
        monkeypatch.setenv("GRPC_ENABLE_FORK_SUPPORT", setting)
    program = """
import signal, socket
pings = [("grpc.keepalive_time_ms", 50), ("grpc.keepalive_permit_without_calls", 1)]
evenkeel._settings._CHANNEL_OPTIONS[:] = (dict(evenkeel._settings._CHANNEL_OPTIONS) | dict(pings)).items()
client = evenkeel.Client(timeout=120, attempt_timeout=60)
mirror = client.mirror(name)
client.increment(name)
assert has_stream(client._gateways.streams)
for reuses in (False, True):
    response, browser = socket.socketpair()
    connections = sockets().keys() - {response.fileno(), browser.fileno()}
    assert connections
    if not (child := os.fork()):
        signal.alarm(60)
        for descriptor in connections if reuses else ():
            # Unless grpcio has taken the number for its new poller.
            if descriptor in sockets() or not os.path.exists(f"/proc/self/fd/{descriptor}"):
                os.dup2(response.fileno(), descriptor)
        time.sleep(0.5)
        # With the finalizers.
        sys.exit()
    response.close()
    assert browser.recv(100) == b"" and os.waitpid(child, 0)[1] == 0
    browser.close()
    count = client.increment(name)
    assert mirror.wait_for(lambda mirror: name in mirror and int(mirror[name].value) == count, 60)
"""
    assert run(SOCKETS + program, name) == ""


def test_children_with_many_threads_survive_a_parent_with_many(client, name, fork_support):
    # If a thread waited in grpcio at the fork, the child aborts when one of its own threads gets that stack.
    program = """
def in_threads(work):
    threads = [threading.Thread(target=work, daemon=True) for _ in range(16)]
    for thread in threads:
        thread.start()
    return threads

def list_for_ever():
    while True:
        list(client.scan(name + "/none"))
        time.sleep(0.05)

def work():
    for thread in in_threads(lambda: [client.increment(name), list(client.scan(name + "/none"))]):
        thread.join()

in_threads(list_for_ever)
with client.lock(name, timeout=300), client.mirror(name):
    for _ in range(10):
        client.get(name)
        in_child(work)
os._exit(0)
"""
    assert run(program, name) == "" and client.get(name).value == b"160"


@pytest.mark.parametrize("streaming", ["", "evenkeel._gateways.may_keep_threads = lambda: False"])
def test_a_fork_interrupts_a_call_that_gets_no_response(client, proxy, name, streaming, fork_support, until):
    program = f"""
evenkeel._lane._SILENCE_MS_MIN = 60_000
client = evenkeel.Client("{proxy.address}", timeout=120, attempt_timeout=60)
client.get(name)
evenkeel.Client(timeout=60).put(name + "/connected", "v")
while not evenkeel.Client(timeout=60).get(name + "/held"):
    time.sleep(0.05)
writer = threading.Thread(target=client.increment, args=[name])
writer.start()
while not evenkeel.Client(timeout=60).get(name):
    time.sleep(0.05)
in_child(lambda: evenkeel.Client(timeout=60).put(name + "/child", "v"))
writer.join()
"""
    with ThreadPoolExecutor() as background:
        ran = background.submit(run, streaming + program, name)
        until(lambda: ran.done() or client.get(f"{name}/connected"))
        proxy.hold_responses()
        client.put(f"{name}/held", "v")
        until(lambda: ran.done() or client.get(f"{name}/child"))
        proxy.release_responses()
        assert ran.result() == "" and client.get(name).value == b"1"


def test_a_distant_parent_keeps_its_lock_through_forks_in_a_row(client, proxy, name):
    program = f"""
client = evenkeel.Client("{proxy.address}", timeout=60)
with client.lock_key(name, ttl=6) as lock:
    until = time.monotonic() + 8
    while time.monotonic() < until:
        in_child(lambda: None)
    assert lock.is_held
"""
    # A new connection and its first response take two of these.
    proxy.delay = 0.3
    assert run(program, name) == ""


@pytest.mark.parametrize("first", ["", INIT_GEVENT])
def test_a_child_releases_none_of_its_parents_leases(client, name, first):
    program = """
lock, key_lock, session = client.lock(name, timeout=300), client.lock_key(name, ttl=300), client.session(ttl=300)
session.put(name + "/session", "v")

def let_go():
    assert not lock.is_held and not key_lock.is_held and session.lost.is_set()
    with lock, key_lock, session, client:
        pass

in_child(let_go)
assert lock.is_held and key_lock.is_held and not session.lost.is_set()
os._exit(0)
"""
    assert run(program, name, first) == ""
    assert client.pool(name).owner(0) and client.get(name) and client.get(f"{name}/session")


@pytest.mark.parametrize("first", ["", INIT_GEVENT])
def test_a_child_renews_none_of_its_parents_leases(name, first):
    program = """
lock, key_lock = client.lock(name, timeout=3), client.lock_key(name, ttl=3)
if os.fork():
    os._exit(0)
with client.lock(name, wait=60), client.lock_key(name, wait=60):
    print("expired", flush=True)
os._exit(0)
"""
    assert run(program, name, first) == "expired\n"


def test_a_greenlet_does_not_repeat_its_parents_write_in_a_child(proxy, name):
    program = f"""
client, senders, forked = evenkeel.Client("{proxy.address}", timeout=60), [], threading.Event()
send = client._gateways.send

def send_and_wait(attempt):
    outcome = send(attempt)
    senders.append(os.getpid())
    forked.wait()
    return outcome

client._gateways.send = send_and_wait

def write():
    try:
        client.increment(name)
    except evenkeel.EvenkeelError as error:
        return error

writer = gevent.spawn(write)
while not senders:
    time.sleep(0.01)

def work():
    forked.set()
    print(writer.get(timeout=60), os.getpid() in senders, flush=True)

in_child(work)
os._exit(0)
"""
    proxy.cut()
    said = run(program, name, INIT_GEVENT)
    assert "this call stayed with process" in said and said.endswith("False\n")


def test_a_child_refuses_grpcio_that_was_in_use_at_the_fork(client, name):
    program = """
with client.observe(name) as leaders:
    assert next(leaders) is None
    in_child(lambda: evenkeel.Client().put(name, "child"), fork_without_hooks)
    with client.campaign(name, "parent", ttl=60):
        assert next(leaders).value == b"parent"
"""
    assert "--lazy-apps" in run(program, name) and client.get(name) is None


def test_a_child_refuses_grpcio_without_fork_support(name, monkeypatch):
    monkeypatch.setenv("GRPC_ENABLE_FORK_SUPPORT", "0")
    assert "unset that variable" in run("client.get(name); in_child(lambda: client.get(name))", name)


def test_a_child_works_only_once_its_parent_has_closed_grpc_aio(client, name):
    program = """
async def main():
    async with evenkeel.aio.Client(timeout=60) as opened:
        await opened.increment(name)
        in_child(lambda: client.increment(name))

asyncio.run(main())
__import__("gc").collect()
in_child(lambda: asyncio.run(evenkeel.aio.Client(timeout=60).increment(name)))
"""
    assert run(program, name).count("evenkeel.aio") == 1 and client.get(name).value == b"2"


def test_a_fork_lets_a_call_in_flight_finish(proxy, name):
    program = f"""
client = evenkeel.Client("{proxy.address}", timeout=60, attempt_timeout=30)
evenkeel._process._RESPONSE_SECONDS = 60
writer = threading.Thread(target=client.increment, args=[name])
writer.start()
while writer.is_alive():
    in_child(lambda: None)
"""
    proxy.delay = 0.1
    run(program, name)
    assert proxy.requests.count(name.encode()) == 1


def test_forks_in_a_row_fail_no_attempt(client, name):
    program = """
client, failures = evenkeel.Client(timeout=120, attempt_timeout=60), []
client._gateways.calls.choice.failed = lambda *failure: failures.append(failure)
evenkeel._process._RESPONSE_SECONDS = 60
sys.setswitchinterval(1e-5)
writers = [threading.Thread(target=lambda: [client.increment(name) for _ in range(50)]) for _ in range(3)]
for writer in writers:
    writer.start()
while any(writer.is_alive() for writer in writers):
    in_child(lambda: None)
assert not failures
"""
    assert run(program, name) == "" and client.get(name).value == b"150"


def test_a_watch_does_not_resume_before_the_fork_is_done(client, name):
    # Hooks before a fork run in reverse order, so this one follows the client's.
    slow_hook = "import os, time; os.register_at_fork(before=lambda: time.sleep(0.5))\n"
    program = """
with client.mirror(name):
    in_child(lambda: client.put(name, "child"))
"""
    assert run(program, name, slow_hook) == "" and client.get(name).value == b"child"


BUSY = """
def burst(calls=10):
    def count():
        for _ in range(calls):
            client.increment(name)

    threads = [threading.Thread(target=count) for _ in range(16)]
    for thread in threads:
        thread.start()
    return threads

def finish(threads):
    for thread in threads:
        thread.join()
"""


@pytest.mark.parametrize(
    ("first", "fork"), [("", "os.fork"), ("", "fork_once_the_stream_has_closed"), (INIT_GEVENT, "os.fork")]
)
def test_both_sides_of_a_fork_use_the_shared_stream(client, name, first, fork, fork_support):
    program = f"""
def work():
    finish(burst())
    assert client._gateways.streams._lanes

for _ in range(2):
    work()
    in_child(work, {fork})
"""
    assert run(FORK_WITHOUT_STREAM + BUSY + program, name, first) == "" and client.get(name).value == b"640"


def test_forks_among_streamed_writes_lose_and_repeat_none(client, name, fork_support):
    program = """
threads = burst(100)
while any(thread.is_alive() for thread in threads):
    in_child(lambda: client.put(name + "/child", "v"))
    time.sleep(0.02)
"""
    assert run(BUSY + program, name) == "" and client.get(name).value == b"1600" and client.get(f"{name}/child")


@pytest.mark.parametrize("first", ["", INIT_GEVENT])
def test_forks_among_reviews_lose_and_repeat_no_write(client, name, first):
    program = """
evenkeel._gateway_choice._REVIEW_SECONDS = (0.05, 0.05)
evenkeel._gateway_choice._REVIEWS_PER_REPLACEMENT = 1
client = evenkeel.Client(timeout=60)

def outlast_a_review():
    client.increment(name)
    time.sleep(0.06)
    client.increment(name)

for _ in range(10):
    outlast_a_review()
    in_child(outlast_a_review)
"""
    assert run(program, name, first) == "" and client.get(name).value == b"40"


def test_a_child_refuses_grpcio_while_the_shared_stream_is_open(name):
    program = """
client.get(name)
# A child without hooks differs from its parent by its id. A real one can hang on a lock of the stream's threads.
os.getpid = lambda parent=os.getpid(): parent + 1
in_child(lambda: client.get(name), fork=lambda: 0)
"""
    assert "--lazy-apps" in run(program, name)


@pytest.mark.parametrize("first", [GEVENT, EVENTLET])
def test_green_threads_that_would_hang_get_no_shared_stream(client, name, first):
    run(BUSY + "finish(burst()); assert not has_stream(client._gateways.streams)", name, first)
    assert client.get(name).value == b"160"


def test_processes_from_one_snapshot_cannot_both_lead(client, name):
    client.put(f"{name}/warm", "v")
    snapshot = copy.deepcopy(this_process().idle_ids)
    with client.campaign(name, "same", ttl=60):
        this_process().idle_ids[:] = snapshot
        with pytest.raises(evenkeel.LockTimeout):
            client.campaign(name, "same", ttl=60, wait=0)


@pytest.mark.parametrize(("first", "remedy"), [(GEVENT, "init_gevent"), (EVENTLET, "under eventlet")])
def test_green_threads_that_would_hang_are_refused(client, name, first, remedy):
    program = """
client.put(name, "plain calls work")
for start in (client.lock, client.lock_key, client.mirror, client.observe):
    try:
        start(name + ".other")
    except evenkeel.EvenkeelError as error:
        print(error)
"""
    assert run(program, name, first).count(remedy) == 4 and client.get(name)


def test_waits_under_gevent_hold_up_no_call(client, name):
    program = """
def wait():
    with evenkeel.Client(timeout=60).lock(name, timeout=300, fence=False):
        client.increment(name)

with client.lock(name, timeout=300):
    waiters = [gevent.spawn(wait) for _ in range(24)]
    while len(client.pool(name).members) < 25:
        time.sleep(0.1)
    # Each waiter has a long poll in grpcio at the same time.
    while len(gevent.get_hub().threadpool) < 25 or gevent.get_hub().threadpool.size < 25:
        time.sleep(0.1)
gevent.joinall(waiters, raise_error=True)
"""
    run(program, name, INIT_GEVENT)
    assert client.get(name).value == b"24"


def test_a_member_stays_with_the_parent_under_gevent(name):
    program = """
parent, loaded = os.getpid(), threading.Event()

def report(grant):
    loaded.set()
    print(os.getpid() == parent, flush=True)

def outlast_the_lease():
    time.sleep(3)
    client.put(name, "v")

with client.join(name, shards=1, load=report, unload=report, timeout=2):
    loaded.wait()
    in_child(outlast_the_lease)
"""
    assert set(run(program, name, INIT_GEVENT).split()) == {"True"}


@pytest.mark.parametrize("first", ["", INIT_GEVENT])
def test_commands_that_start_with_a_fork_survive(name, first, fork_support):
    program = """
import subprocess
client.put(name, "v")
# The function forces a fork. gevent closes descriptors one by one, which gives grpcio's poller time to fail.
print({subprocess.run(["true"], preexec_fn=os.getpid).returncode for _ in range(50)})
"""
    assert run(program, name, first) == "{0}\n"


def test_a_child_exits_under_gevent(client, name, fork_support):
    program = """
import signal
mirror = client.mirror(name)
evenkeel.Client(timeout=60).increment(name)
mirror.wait_for(len)
if not (child := os.fork()):
    signal.alarm(60)
    client.increment(name)
    sys.exit()
assert os.waitpid(child, 0)[1] == 0
"""
    run(program, name, INIT_GEVENT)
    assert client.get(name).value == b"2"


HIDE = """
import grpc, sys

class Without:
    # grpcio keeps its own references, as it would after a rename.
    def __init__(self, real, name):
        vars(self).update(real=real, name=name)

    def __getattr__(self, name):
        if name == self.name:
            raise AttributeError(name)
        return getattr(self.real, name)

    def __setattr__(self, name, value):
        setattr(self.real, name, value)

hidden, cygrpc, connect = {hidden!r}, "grpc._cython.cygrpc", grpc.insecure_channel
if hidden == cygrpc:
    del sys.modules[cygrpc]
else:
    sys.modules[cygrpc] = Without(sys.modules[cygrpc], hidden)
    grpc.insecure_channel = lambda *arguments: Without(connect(*arguments), hidden)
"""
PRIVATE_NAMES = ["grpc._cython.cygrpc", "g_gevent_activated", "StatusCode", "fork_unregister_channel", "_channel"]


@pytest.mark.parametrize("hidden", PRIVATE_NAMES)
def test_ordinary_programs_need_no_private_name_of_grpcio(client, name, hidden):
    program = """
with client.lock(name), client.mirror(name):
    client.increment(name)
    in_child(lambda: client.increment(name))
client.close()
asyncio.run(evenkeel.aio.Client(timeout=60).increment(name))
"""
    assert run(program, name, HIDE.format(hidden=hidden)) == "" and client.get(name).value == b"3"


@pytest.mark.parametrize("hidden", PRIVATE_NAMES)
def test_gevent_is_refused_without_a_private_name_of_grpcio(client, name, hidden):
    program = """
try:
    client.put(name, "v")
except evenkeel.EvenkeelError as error:
    print(error)
client.close()
"""
    said = run(program, name, INIT_GEVENT + HIDE.format(hidden=hidden))
    assert "under gevent" in said and hidden in said and client.get(name) is None


def test_readers_of_an_inherited_mirror_share_one_list_in_an_outage(client, proxy, name, monkeypatch):
    with evenkeel.Client(proxy.address, timeout=60) as opener, ThreadPoolExecutor(4) as readers:
        mirror = opener.mirror(name)
        # As in a child, its thread ends.
        mirror._home._pid = 0
        mirror._watch.close()
        client.put(name, "new")
        proxy.cut()
        with monkeypatch.context() as outage:
            outage.setattr(opener._gateways.calls, "timeout", 3)
            failures = [read.exception() for read in [readers.submit(len, mirror) for _ in range(4)]]
        assert len(set(failures)) == 1 and isinstance(failures[0], evenkeel.Unavailable)
        assert "not current" in str(failures[0])
        proxy.restore()
        assert mirror[name].value == b"new"
