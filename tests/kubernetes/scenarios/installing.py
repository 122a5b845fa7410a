"""A new user's first steps."""

import json
import re

from release import KUBECTL, UPGRADE
from waiting import equal, eventually


def assert_console_loads(release):
    """Makes a browser's requests. tests/e2e/console covers what the page then does."""
    visitor = release.gateway(None, host="localhost")
    page = visitor.call("GET", "/")
    files = re.findall(r'"(/console/[^"]+)"', page)
    assert "<title>Evenkeel</title>" in page and files, page
    for file in files:
        assert visitor.call("GET", file), file
    equal(visitor.request("GET", "/cluster/v2/partitions")[0], 401)
    from_page = {"Origin": "https://localhost:8080", "Sec-Fetch-Site": "same-origin"}
    operator = release.gateway(host="localhost")
    equal(operator.request("POST", "/cluster/v2/rebalance?dryRun=true", headers=from_page)[0], 202)


def assert_usable_through_port_forward(release):
    terminal = release.terminal
    with terminal.background(terminal.manual.recipe("port-forward")):
        eventually(lambda: release.gateway(host="localhost").leaders())
        terminal.follow("evenkeel status", "evenkeel put")
        equal(terminal.run("evenkeel get greeting").strip(), "hello")
        status = json.loads(terminal.run("evenkeel status --output json"))
        equal([broker["reachable"] for broker in status["brokers"]], [True] * 3)
        terminal.run("evenkeel health --wait-healthy")
        assert "token" in terminal.refused("env -u EVENKEEL_TOKEN_FILE evenkeel get greeting")
        assert "role" in terminal.refused("evenkeel put greeting overwritten")
        assert_console_loads(release)


def install(release):
    """Installs with one command, and uses the CLI and the console through a forwarded port."""
    terminal = release.terminal
    terminal.run("helm lint --strict deploy/helm/evenkeel")
    release.install()
    release.assert_brokers(3)
    assert "Succeeded" in terminal.follow("helm test")
    terminal.follow("for key in", "export ")
    assert_usable_through_port_forward(release)
    release.write_records()
    release.assert_intact()
    release.assert_no_crashes()
    terminal.run("helm uninstall evenkeel -n store --wait")
    eventually(lambda: equal(release.pods("broker") | release.pods("gateway"), {}))
    equal(terminal.json(f"{KUBECTL} get services,statefulsets,deployments")["items"], [])
    equal(sorted(release.volumes()), [f"data-evenkeel-broker-{node}" for node in range(3)])
    return f"{len(release.acknowledged)} writes"


def own_ca(release):
    """Installs with the certificates and tokens that the manual creates, and uses them through a forwarded port."""
    terminal = release.terminal
    terminal.run("kubectl create namespace store")
    terminal.follow("b=evenkeel-broker", "--from-file=tokens")
    release.secret = "evenkeel"
    release.install("--set security.existingSecret=evenkeel")
    terminal.run("cp ca/ca.crt .")
    terminal.follow("export EVENKEEL_CA")
    assert_usable_through_port_forward(release)
    release.write_records()
    release.assert_intact()
    return f"{len(release.acknowledged)} writes"


def embedded(release):
    """Runs gateways inside the brokers, through a forced upgrade and a growth that outlasts Helm's timeout."""
    terminal = release.terminal
    release.install("--set gateway.embedded=true")
    equal(release.pods("gateway"), {})
    release.write_records()

    def generated():
        found = terminal.json(f"{KUBECTL} get secret/evenkeel-security configmap/evenkeel-broker-state")
        return [each["data"] for each in found["items"]]

    before = generated()
    terminal.run(f"{UPGRADE} --force-replace --server-side=false")
    equal(generated(), before)
    terminal.refused(f"{UPGRADE} --set broker.replicas=4 --no-hooks --timeout 1s")
    eventually(lambda: release.assert_brokers(4))
    terminal.run(f"{KUBECTL} wait pod/evenkeel-broker-3 --for=condition=Ready --timeout=5m")
    release.run_as_advised(UPGRADE, "failed or timed out")
    release.assert_brokers(4)
    release.assert_intact()
    return f"{len(release.acknowledged)} writes"
