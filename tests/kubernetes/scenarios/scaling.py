"""More and fewer brokers, their zones, and more partitions."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

from release import KUBECTL, UPGRADE
from waiting import equal, eventually

ZONE_LABEL = "topology.kubernetes.io/zone"


@contextlib.contextmanager
def no_broker_stops_with_replicas(release):
    gateway, done = release.gateway(), threading.Event()

    def watch():
        while not done.wait(0.5):
            # In this order, because the brokers that leave only lose replicas.
            running = release.containers("broker")
            for node, member in gateway.members().items():
                assert f"evenkeel-broker-{node}" in running or not member["replicas"], f"stopped too early: {member}"

    with ThreadPoolExecutor() as threads:
        watching = threads.submit(watch)
        try:
            yield
        finally:
            done.set()
    watching.result()


def assert_zones(release, zones):
    """The brokers are in these zones, and every partition has a replica in each zone."""
    cluster = release.gateway().get("/cluster/v2/map")
    equal([member["zone"] for member in release.gateway().members().values()], zones)
    for partition in cluster["partitions"]:
        equal({zones[replica["nodeId"]] for replica in partition["replicas"]}, set(zones))


def scale(release):
    """Grows from three brokers in three zones to five and shrinks again, with and without hooks, under load."""
    terminal = release.terminal
    release.install("--set 'broker.zones={a,b,c}'")
    assert_zones(release, list("abc"))
    founders = release.containers("broker")
    with release.load() as load:
        terminal.follow("broker.replicas=5")
        release.assert_brokers(5)
        assert_zones(release, list("abcab"))
        with no_broker_stops_with_replicas(release):
            terminal.follow("broker.replicas=3")
            release.assert_brokers(3)
        assert_zones(release, list("abc"))

        volumes = release.volumes()
        terminal.run(f"{UPGRADE} --set broker.replicas=4")
        release.assert_brokers(4)
        equal(release.volumes(), volumes)
        with no_broker_stops_with_replicas(release):
            terminal.run(f"{UPGRADE} --set broker.replicas=3 --no-hooks")
            release.assert_brokers(3)
    equal(release.containers("broker"), founders)
    release.assert_intact()
    return load


def node_zone(release):
    """Gives the brokers of a running cluster the zone in their node's label, under load."""
    terminal = release.terminal
    release.install()
    assert_zones(release, [""] * 3)
    terminal.run(f"kubectl label node node {ZONE_LABEL}=east")
    try:
        with release.load() as load:
            terminal.follow("broker.zoneLabel")
            eventually(lambda: assert_zones(release, ["east"] * 3))
    finally:
        terminal.run(f"kubectl label node node {ZONE_LABEL}-")
    release.assert_no_crashes()
    release.assert_intact()
    return load


def double(release):
    """Doubles the partitions under load, rolls the release back, and restarts the brokers with the first number."""
    terminal = release.terminal
    release.install("--set broker.partitions=3")
    gateway = release.gateway()
    containers = release.containers("broker") | release.containers("gateway")
    with release.load() as load:
        assert "can only double" in terminal.refused(f"{UPGRADE} --set broker.partitions=9")
        terminal.run(f"{UPGRADE} --set broker.partitions=6")
        equal(sorted(gateway.leaders().values()), [0, 0, 1, 1, 2, 2])
        terminal.run("helm rollback evenkeel -n store --wait --wait-for-jobs")
        equal(release.containers("broker") | release.containers("gateway"), containers)
        terminal.run(f"{KUBECTL} rollout restart statefulset/evenkeel-broker")
        terminal.run(f"{KUBECTL} rollout status statefulset/evenkeel-broker")
        equal(len(gateway.leaders()), 6)

        # Only the second of these has anything to double.
        terminal.run(f"{UPGRADE} --set broker.partitions=6")
        terminal.run(f"{UPGRADE} --set broker.partitions=12,broker.replicas=4")
        release.assert_brokers(4)
        equal(sorted(gateway.leaders().values()), sorted([0, 1, 2, 3] * 3))
    release.assert_no_crashes()
    release.assert_intact()
    return load
