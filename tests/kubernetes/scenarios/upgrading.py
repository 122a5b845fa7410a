"""A rolling upgrade from the last release."""

import inputs
from release import UPGRADE
from waiting import equal, eventually


def upgrade(release):
    """Upgrades from the chart and binary of the last release under load, and then grows the cluster."""
    terminal = release.terminal
    old, new = inputs.binary("EVENKEEL_OLD_BINARY"), inputs.binary("EVENKEEL_STATIC_BINARY")
    equal(inputs.version(old), inputs.LAST_RELEASE)
    inputs.load_image(old)
    terminal.use(inputs.check_out_last_release(terminal.folder / inputs.LAST_RELEASE), old)
    release.install()
    gateway = release.gateway()

    def assert_all_run(version):
        equal([broker["version"] for broker in gateway.get("/cluster/v2/brokers")["brokers"]], [version] * 3)
        pods = release.pods("gateway").values()
        equal([pod["spec"]["containers"][0]["image"] for pod in pods], [f"{inputs.REPOSITORY}:{version}"] * 2)

    eventually(lambda: assert_all_run(inputs.LAST_RELEASE))
    volumes = release.volumes()
    terminal.use(inputs.CHECKOUT, new)
    with release.load() as load:
        terminal.follow("--set image.tag")
        eventually(lambda: assert_all_run(inputs.version(new)))
        eventually(lambda: release.assert_brokers(3))
        equal(release.volumes(), volumes)
        terminal.run(f"{UPGRADE} --set broker.replicas=4")
        release.assert_brokers(4)
    release.assert_no_crashes()
    release.assert_intact()
    terminal.follow("helm test")
    return load
