"""A rolling upgrade from the first release."""

import re

import inputs
from release import UPGRADE
from waiting import equal, eventually


def install_0_1_0(release):
    """Follows that release's manual, and adds a token for writing. Returns the command that made the Secret."""
    terminal = release.terminal
    terminal.run("evenkeel token app --role write --out app.token >> tokens")
    terminal.follow("b=evenkeel-broker", "kubectl create namespace")
    create_secret = f"{terminal.manual.recipe('create secret')} --from-file=app.token"
    terminal.run(create_secret)
    release.secret = "evenkeel"
    release.install("--wait")
    return create_secret


def renew_for_any_broker(terminal, create_secret):
    """The certificate of 0.1.0 names only the first three."""
    service = "evenkeel-broker.store.svc.cluster.local"
    hosts = [service, f"*.{service}", *(f"evenkeel-broker-{node}.{service}" for node in range(3))]
    flags = " ".join(f"--host '{host}'" for host in hosts)
    terminal.run(f"evenkeel tls issue ca broker-0 --role broker --replace {flags}")
    terminal.run(f"{create_secret} --dry-run=client -o yaml | kubectl replace -f -")


def newest_cluster_version():
    """As the manual lists it. Not every release adds one."""
    page = (inputs.CHECKOUT / "docs/reference/compatibility.md").read_text()
    section = page.split("\n## Cluster version\n")[1].split("\n## ")[0]
    return re.findall(r"^\| ([\d.]+) \|", section, re.MULTILINE)[-1]


def upgrade(release):
    """Upgrades from the chart and binary of 0.1.0 under load, and then grows the cluster."""
    terminal = release.terminal
    old, new = inputs.binary("EVENKEEL_OLD_BINARY"), inputs.binary("EVENKEEL_STATIC_BINARY")
    equal(inputs.version(old), "0.1.0")
    inputs.load_image(old)
    terminal.use(inputs.check_out_0_1_0(terminal.folder / "0.1.0"), old, "deploy/README.md")
    create_secret = install_0_1_0(release)
    gateway = release.gateway()

    def assert_all_run(version):
        equal([broker["version"] for broker in gateway.get("/cluster/v2/brokers")["brokers"]], [version] * 3)
        pods = release.pods("gateway").values()
        equal([pod["spec"]["containers"][0]["image"] for pod in pods], [f"{inputs.REPOSITORY}:{version}"] * 2)

    eventually(lambda: assert_all_run("0.1.0"))
    volumes = release.volumes()
    terminal.use(inputs.CHECKOUT, new)
    with release.load() as load:
        terminal.follow("--set image.tag")
        eventually(lambda: assert_all_run(inputs.version(new)))
        cluster_version = newest_cluster_version()
        eventually(lambda: equal(gateway.get("/cluster/v2/brokers")["clusterVersion"], cluster_version))
        eventually(lambda: release.assert_brokers(3))
        equal(release.volumes(), volumes)
        renew_for_any_broker(terminal, create_secret)
        terminal.run(f"{UPGRADE} --set broker.replicas=4")
        release.assert_brokers(4)
    release.assert_no_crashes()
    release.assert_intact()
    terminal.follow("helm test")
    return load
