"""Runs scenarios one after the other, each with a new release. ../run starts this in the node's network."""

import argparse
import sys
import tempfile
import time
import traceback
from pathlib import Path

import inputs
import installing
import recovering
import scaling
import upgrading
from release import Release
from terminal import Terminal

# Each takes a Release that is not installed yet, and returns a line of figures.
SCENARIOS = {
    "install": installing.install,
    "embedded": installing.embedded,
    "own-ca": installing.own_ca,
    "failover": recovering.failover,
    "upgrade": upgrading.upgrade,
    "scale": scaling.scale,
    "double": scaling.double,
    "node-zone": scaling.node_zone,
    "lost-volume": recovering.lost_volume,
    "stop-start": recovering.stop_start,
    "backup": recovering.backup,
    "last-volume": recovering.last_volume,
}


def passes(name, binary):
    print(f"\n== {name}: {SCENARIOS[name].__doc__}")
    began = time.monotonic()
    with tempfile.TemporaryDirectory() as folder:
        terminal = Terminal(Path(folder))
        terminal.use(inputs.CHECKOUT, binary)
        release = Release(terminal)
        try:
            figures = SCENARIOS[name](release)
        except Exception:  # noqa: BLE001 - the remaining scenarios still run
            print(f"{traceback.format_exc()}\nkubernetes {name}: FAILED")
            print(release.describe())
            return False
        finally:
            release.remove()
    print(f"kubernetes {name}: passed in {time.monotonic() - began:.0f} s; {figures}")
    return True


def main():
    parser = argparse.ArgumentParser(prog="tests/kubernetes/run")
    parser.add_argument("names", nargs="*", metavar="SCENARIO")
    parser.add_argument("--list", action="store_true", help="name the scenarios")
    parser.add_argument("--check", action="store_true", help="only check the arguments and the binaries")
    arguments = parser.parse_args()
    if arguments.list:
        for name, scenario in SCENARIOS.items():
            print(f"{name:12} {scenario.__doc__}")
        return
    names = arguments.names or list(SCENARIOS)
    for name in names:
        if name not in SCENARIOS:
            parser.error(f'"{name}" is no scenario; choose from {", ".join(SCENARIOS)}')
    binary = inputs.binary("EVENKEEL_STATIC_BINARY")
    if "upgrade" in names:
        inputs.binary("EVENKEEL_OLD_BINARY")
    if arguments.check:
        return
    inputs.load_image(binary)
    failed = [name for name in names if not passes(name, binary)]
    if failed:
        sys.exit(f"failed: {', '.join(failed)}")


main()
