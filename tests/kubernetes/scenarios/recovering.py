"""Failures, from one process to all data."""

import os
import re
import time
from pathlib import Path

from release import KUBECTL, UPGRADE
from waiting import DEADLINE_SECONDS, equal, eventually


def led_by(gateway, node):
    leaders = gateway.leaders()
    assert None not in leaders.values(), leaders
    return [partition for partition, leader in leaders.items() if leader == node]


def rebalance(release):
    release.evenkeel(f"health --wait-healthy --for {DEADLINE_SECONDS}s")
    release.evenkeel("rebalance")
    release.evenkeel("health --wait-healthy --balanced")


def failover(release):
    """Freezes and kills a broker under load, and rebalances when it is back."""
    terminal = release.terminal
    release.install()
    gateway = release.gateway()
    rebalance(release)
    partitions = led_by(gateway, 1)
    assert partitions
    container = release.containers("broker")["evenkeel-broker-1"]
    with release.load() as load:
        # Frozen first, or the kubelet could restart it before its followers notice.
        terminal.run(f"ctr tasks kill --signal SIGSTOP {container}")
        eventually(lambda: equal(led_by(gateway, 1), []))
        load.progress()
        terminal.run(f"ctr tasks kill --signal SIGKILL {container}")
        eventually(lambda: equal(release.containers("broker").get("evenkeel-broker-1", container) == container, False))
        rebalance(release)
        equal(led_by(gateway, 1), partitions)
    release.assert_intact()
    return load


def lost_volume(release):
    """Replaces a broker's volume with an empty one under load."""
    release.install()
    claim = "data-evenkeel-broker-1"
    lost = release.volumes()[claim]
    with release.load() as load:
        eventually(lambda: release.evenkeel("probe restart 1"))
        release.terminal.follow("probe restart 1", "--recovered")
    assert release.volumes()[claim] not in (lost, None)
    assert_kept(release, lost)
    release.assert_brokers(3)
    release.assert_no_crashes()
    release.assert_intact()
    return load


def stop_start(release):
    """Stops everything in three ways, changes broker.replicas meanwhile, and starts as the chart advises."""
    terminal = release.terminal
    start = terminal.manual.recipe("stopped=false")

    def await_stopped():
        eventually(lambda: equal(release.pods("broker"), {}))

    def assert_serves(brokers):
        release.assert_brokers(brokers)
        release.assert_no_crashes()
        release.assert_intact()
        release.write_records()

    release.install()
    release.write_records()
    terminal.follow("stopped=true")
    await_stopped()
    eventually(lambda: equal(release.pods("gateway"), {}))
    terminal.run(f"{start} --set broker.replicas=4")
    assert_serves(4)

    terminal.follow("stopped=true")
    await_stopped()
    release.run_as_advised(f"{start} --set broker.replicas=3", "only while the cluster runs")
    assert_serves(4)

    # As the manuals of 0.1.0 and 0.2.0 said.
    terminal.run(f"{KUBECTL} delete statefulset evenkeel-broker --cascade=foreground")
    release.run_as_advised(f"{UPGRADE} --set broker.replicas=3", "only while the cluster runs")
    assert_serves(4)

    terminal.follow("helm uninstall")
    await_stopped()
    release.run_as_advised(terminal.manual.recipe("helm install"), "volumes of 4 brokers")
    assert_serves(4)
    return f"{len(release.acknowledged)} writes"


def folder_of(volume):
    return Path(os.environ["EVENKEEL_NODE"], "volumes", volume)


def assert_kept(release, volume):
    """The volume has lost its claim, and still has its data."""
    eventually(lambda: equal(release.terminal.json(f"kubectl get pv {volume}")["status"]["phase"], "Released"))
    assert (folder_of(volume) / "broker/identity.json").exists()


def last_backup(release):
    metrics = release.gateway("prometheus", port=9600).call("GET", "/metrics")
    found = re.search(r"^evenkeel_backup_last_success_timestamp_seconds\S* (\S+)$", metrics, re.MULTILINE)
    return float(found[1]) if found else 0


def backup(release):
    """Backs up one broker by CronJob, gives it up, and restores into three."""
    terminal = release.terminal
    release.install("--set broker.replicas=1,broker.replicationFactor=1,broker.partitions=2")
    release.evenkeel("colocate add orders/")
    release.write_records()
    terminal.follow("--set backup.enabled=true")
    terminal.follow("create job backup-now", "wait job/backup-now")
    folder = folder_of(release.volumes()["evenkeel-backup"])
    (first,) = folder.glob("*.zst")

    # Only a scheduled backup can have these records.
    release.write_records()
    written = int(time.time())
    terminal.run(f"{UPGRADE} --set 'backup.schedule=* * * * *' --set backup.keep=1")
    eventually(lambda: equal(last_backup(release) >= written, True))
    eventually(lambda: equal((first.exists(), len(list(folder.glob("*.zst")))), (False, 1)))

    records = release.gateway().records()
    lost = release.gateway().get("/cluster/v2/brokers")["clusterUuid"]
    volume = release.volumes()["data-evenkeel-broker-0"]
    terminal.follow("create job dry-run", "wait job/dry-run")
    terminal.run(terminal.manual.recipe("helm uninstall", "helm install").partition("--set 'restore.disks")[0])
    terminal.follow("create job restore", "logs job/restore")
    assert_kept(release, volume)
    assert "orders/" in release.evenkeel("colocate list")
    assert release.gateway().get("/cluster/v2/brokers")["clusterUuid"] != lost
    release.assert_brokers(3)
    equal(release.gateway().records(), records)
    release.assert_intact()
    return f"{len(records)} records restored"


def last_volume(release):
    """Loses two volumes of three after a backup, and starts over with the later writes on the third."""
    terminal = release.terminal
    release.install("--set backup.enabled=true")
    release.write_records()
    terminal.follow("create job backup-now", "wait job/backup-now")

    # Only the volumes have these writes and this delete.
    deleted, _ = release.acknowledged.popitem()
    release.gateway("app").call("DELETE", f"/v2/records/{deleted}")
    release.write_records()
    release.assert_intact()
    before = release.volumes()
    terminal.run(
        f"{KUBECTL} delete pvc data-evenkeel-broker-0 data-evenkeel-broker-1 --wait=false\n"
        f"{KUBECTL} delete pod evenkeel-broker-0 evenkeel-broker-1 --now"
    )

    def assert_advice():
        said = terminal.run(f"{KUBECTL} exec evenkeel-broker-2 -- /evenkeel health || true")
        assert "NAME-save-2" in said and "broker rebuild" not in said, said

    eventually(assert_advice)
    terminal.follow("stopped=true,backup", "--for=delete")
    terminal.follow("create job disk-2", "delete job disk-2")
    terminal.follow("helm uninstall", "helm install")
    terminal.follow("create job restore", "logs job/restore")
    assert_kept(release, before["data-evenkeel-broker-2"])
    release.assert_brokers(3)
    release.assert_intact()
    equal(release.gateway().records().keys(), release.acknowledged.keys())
    return f"{len(release.acknowledged)} acknowledged writes, none lost"
