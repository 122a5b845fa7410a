"""A rolling upgrade from the first release."""

import inputs
from waiting import equal, eventually


def install_0_1_0(release):
    """Follows that release's manual, and adds the token for writing that it lacks."""
    terminal = release.terminal
    terminal.run("evenkeel token app --role write --out app.token >> tokens")
    terminal.run(terminal.manual.recipe("b=evenkeel-broker", "--from-file=tokens") + " --from-file=app.token")
    release.secret = "evenkeel"
    release.install("--wait")


def upgrade(release):
    """Upgrades from the chart and binary of 0.1.0 under load."""
    terminal = release.terminal
    old, new = inputs.binary("EVENKEEL_OLD_BINARY"), inputs.binary("EVENKEEL_STATIC_BINARY")
    equal(inputs.version(old), "0.1.0")
    inputs.load_image(old)
    terminal.use(inputs.check_out_0_1_0(terminal.folder / "0.1.0"), old, "deploy/README.md")
    install_0_1_0(release)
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
        cluster_version = inputs.version(new).rpartition(".")[0]
        eventually(lambda: equal(gateway.get("/cluster/v2/brokers")["clusterVersion"], cluster_version))
        eventually(lambda: release.assert_brokers(3))
    equal(release.volumes(), volumes)
    release.assert_no_crashes()
    release.assert_intact()
    terminal.follow("helm test")
    return load
