"""Upgrades, rolls back and reinstalls the chart on a real API server. Usage: chart_releases.py BINARY HELM_3 HELM_4

No pod runs, so hooks are left out. Today's binary runs the Jobs of every chart, with their roles.
"""

import contextlib
import datetime
import json
import re
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from api_server import ApiServer, Namespace, output, run, wait_for

ROOT = Path(__file__).resolve().parents[3]
CHART = "deploy/helm/evenkeel"
RELEASES = {"0.1.0": "fc40081f", "0.3.0": "b9dc7f99", "0.4.0": "698922fa", "0.8.0": "5edb7816"}
LAST_RELEASE = "0.8.0"
HOLD = "broker.settings.cluster.version_max"
SECRET = "evenkeel-security"
STATE = "evenkeel-broker-state"
BINARY, HELM_3, HELM_4 = sys.argv[1:]
TOOLS = {"helm-3": HELM_3, "helm-4": HELM_4, "rendered": None}


class Release(Namespace):
    def __init__(self, server, name, tool):
        super().__init__(server, f"{name}-{tool}".replace(".", "-"), BINARY)
        self.helm = TOOLS[tool]

    def try_apply(self, chart, *flags, reuse="--reuse-values"):
        if self.helm:
            # Reading the server's schemas is slow, and earlier charts need no validation.
            flags += ("--install", "--no-hooks", f"--disable-openapi-validation={chart != ROOT / CHART}")
            return self.call(self.helm, "upgrade", "evenkeel", chart, reuse, *flags)
        rendered = output(self.call(HELM_4, "template", "evenkeel", chart, "--no-hooks", *flags))
        # As the manuals of 0.3.0 and 0.4.0 say, this prunes every kind.
        prune = ["--prune", "--selector=app.kubernetes.io/instance=evenkeel"]
        self.kubectl("apply", *prune, "--validate=false", "--openapi-patch=false", "--filename=-", input=rendered)
        return None

    def apply(self, chart, *flags, **options):
        if done := self.try_apply(chart, *flags, **options):
            output(done)
        self.run_jobs()

    def run_jobs(self):
        for pod in self.new_jobs("secret"):
            output(self.run_pod(pod))

    def add_claims(self):
        """As the StatefulSet's controller would."""
        [template] = self.get("statefulset", "evenkeel-broker")["spec"]["volumeClaimTemplates"]
        names = [{**template["metadata"], "name": f"data-evenkeel-broker-{node}"} for node in range(3)]
        self.create(*({**template, "metadata": metadata} for metadata in names))

    def add_pods(self):
        """Ready brokers, as the StatefulSet's controller and the kubelet would report them."""
        pod = self.get("statefulset", "evenkeel-broker")["spec"]["template"]["spec"]
        containers = [{"name": each["name"], "image": each["image"]} for each in pod["containers"]]
        spec = {"containers": containers, "serviceAccountName": "pods"}
        ready = json.dumps({"status": {"conditions": [{"type": "Ready", "status": "True"}]}})
        self.kubectl("create", "serviceaccount", "pods")
        for name in (f"evenkeel-broker-{node}" for node in range(3)):
            self.create({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
            self.kubectl("patch", "pod", name, "--subresource=status", "--patch", ready)

    def assert_refuses(self, advice, *flags, **options):
        """Rendered manifests bypass the checks of the running cluster."""
        if self.helm:
            refused = self.try_apply(ROOT / CHART, *flags, **options)
            assert refused.returncode and advice in refused.stderr, refused

    def assert_runs(self, version):
        """Brokers and gateways have that image, and every file that they need."""
        for each in self.get("statefulsets,deployments")["items"]:
            pod = each["spec"]["template"]["spec"]
            assert pod["containers"][0]["image"] == f"evenkeel:{version}", pod["containers"][0]["image"]
            sources = [source for volume in pod["volumes"] for source in volume.get("projected", {}).get("sources", [])]
            for source in (source["secret"] for source in sources if not source["secret"].get("optional")):
                assert {item["key"] for item in source["items"]} <= set(self.secret(source["name"])), source

    def identity(self):
        """What clients depend on."""
        files = self.secret(SECRET)
        return [files.get(key) for key in ("ca.crt", "ca.key", "app.token", "operator.token", "prometheus.token")]

    def days_valid(self, key):
        dates = output(run("openssl", "x509", "-noout", "-dates", input=self.secret(SECRET)[key]))
        start, end = (
            datetime.datetime.strptime(f"{at} +0000", "%b %d %H:%M:%S %Y %z") for at in re.findall("=(.*) GMT", dates)
        )
        return (end - start).days


def install(release, version, *flags):
    """Installs an earlier chart. Returns what clients depend on."""
    release.apply(release.server.folder / version / CHART, *flags)
    release.add_claims()
    release.add_pods()
    identity = release.identity()
    assert identity[0], "there is no CA"
    return identity


def upgrade_and_roll_back(server, tool):
    release = Release(server, "rolling", tool)
    identity = install(release, LAST_RELEASE)

    release.apply(ROOT / CHART)
    release.assert_runs(CURRENT)
    assert release.identity() == identity, "the upgrade has changed the CA or a token"

    if release.helm:
        output(release.call(release.helm, "rollback", "evenkeel", "1", "--no-hooks"))
        release.run_jobs()
    else:
        release.apply(server.folder / LAST_RELEASE / CHART)
    release.assert_runs(LAST_RELEASE)
    assert release.identity() == identity, "the rollback has changed the CA or a token"


def upgrade_while_stopped(server, version, tool):
    """A rolling upgrade is refused, and the way that the refusal names works. The last release has a hold for that."""
    release, flags, options = Release(server, "from-" + version, tool), [], {}
    if version == "0.1.0":
        flags = ["--set", f"security.existingSecret={SECRET}"]
        keys = ["ca.crt", "broker.crt", "broker.key", "gateway.crt", "gateway.key", "tokens", "operator.token"]
        release.kubectl("create", "secret", "generic", SECRET, *(f"--from-literal={key}=own" for key in keys))
    if version == LAST_RELEASE:
        identity = install(release, version, "--set", f"{HOLD}=0.4")
        release.assert_refuses(f"--reset-then-reuse-values instead, and add --set {HOLD}=null")
        stop_flags, options = ["--set", f"{HOLD}=null"], {"reuse": "--reset-then-reuse-values"}
    else:
        identity, stop_flags = install(release, version, *flags), flags

    release.assert_refuses("add --set stopped=true", *stop_flags, **options)
    release.assert_runs(version)
    release.apply(ROOT / CHART, *stop_flags, "--set", "stopped=true", **options)
    assert all(each["spec"]["replicas"] == 0 for each in release.get("statefulsets,deployments")["items"])
    release.kubectl("delete", "pods", "--all")
    release.apply(ROOT / CHART, *flags, "--set", "stopped=false")

    release.assert_runs(CURRENT)
    assert release.get("statefulset", "evenkeel-broker")["spec"]["replicas"] == 3
    assert "version_max" not in release.secret("evenkeel-settings")["broker.toml"]
    assert release.identity() == identity, "the upgrade has changed the CA or a token"
    if version != "0.1.0":
        assert max(release.days_valid("broker.crt"), release.days_valid("gateway.crt")) <= 825


def lose_the_secret(server, tool, gateway):
    """The cluster outlives its release and its Secret. Then it is given up."""
    release = Release(server, "lost", tool)

    def uninstall():
        if release.helm:
            output(release.call(release.helm, "uninstall", "evenkeel", "--no-hooks"))
        else:
            release.kubectl("delete", "statefulsets,configmaps,jobs", "--selector=app.kubernetes.io/instance=evenkeel")

    def owners():
        return [each["kind"] for each in release.get("configmap", STATE).get("metadata", {}).get("ownerReferences", [])]

    release.apply(ROOT / CHART)
    release.add_claims()
    generation = release.get("statefulset", "evenkeel-broker")["metadata"]["generation"]
    status = {"observedGeneration": generation, "replicas": 3, "updatedReplicas": 3, "readyReplicas": 3}
    release.kubectl(
        "patch", "statefulset/evenkeel-broker", "--subresource=status", "--patch", json.dumps({"status": status})
    )
    [scale] = release.new_jobs("scale")
    output(release.run_pod(scale, *gateway))
    identity, certificate = release.identity(), release.secret(SECRET)["gateway.crt"]
    renew = release.get("cronjob", "evenkeel-renew")["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    assert "wrote nothing" in release.run_pod(renew).stderr
    # Less than half of that is left.
    output(release.run_pod(renew, "--valid-for=1500d"))
    assert release.identity() == identity and release.secret(SECRET)["gateway.crt"] != certificate

    if not release.helm:
        files = release.secret(SECRET)
        manifest = output(release.call(HELM_4, "template", "evenkeel", ROOT / CHART, "--show-only=templates/security.yaml"))
        [rendered] = [each for each in manifest.split("---") if "\nkind: Secret" in each]
        release.kubectl("replace", "--validate=false", "--filename=-", input=rendered)
        assert not release.secret(SECRET)
        assert "was emptied" in release.run_pod(renew, "--valid-for=1500d").stderr
        assert release.secret(SECRET) == files, "a tool that replaces objects has cost a key"

    release.kubectl("delete", "secret", SECRET)
    wait_for("the copy to go with the Secret", lambda: not release.secret(f"{SECRET}-copy"))
    assert "has no ca.crt" in release.run_pod(renew).stderr
    uninstall()
    wait_for("the release to give up the state", lambda: "ConfigMap" not in owners())
    assert release.get("configmap", STATE)["data"]["EVENKEEL_CLUSTER_JOIN"], "empty brokers would bootstrap"
    refused = release.try_apply(ROOT / CHART) or release.run_pod(*release.new_jobs("secret"))
    assert refused.returncode and "security.newCaInRevision" in refused.stderr, refused
    assert not release.secret(SECRET)
    release.apply(ROOT / CHART, "--set", "security.newCaInRevision=1")
    assert release.identity()[0] not in (None, identity[0])

    uninstall()
    release.kubectl("delete", "persistentvolumeclaims", "--selector=app.kubernetes.io/instance=evenkeel")
    wait_for("the state to go with the claims", lambda: not owners())


def dev_cluster(folder, stack):
    """Starts three brokers with the chart's partitions for the scale Job, and returns the flags that name them."""
    command = [BINARY, "dev", "--ports=auto", "--output=json", f"--data-dir={folder}/dev"]
    process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env={"HOME": folder}))
    stack.callback(process.terminate)
    text = ""
    for line in process.stdout:
        text += line
        with contextlib.suppress(json.JSONDecodeError):
            gateway = json.loads(text)["gateway"]
            return ["--gateway", gateway["grpc"], "--api", gateway["api"]]
    raise AssertionError(f"dev has ended: {text}")


def main():
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        for version, commit in RELEASES.items():
            archive = folder / f"{version}.tar"
            output(
                run(
                    "git",
                    "-C",
                    ROOT,
                    "archive",
                    f"--prefix={version}/",
                    f"--output={archive}",
                    commit,
                    CHART,
                    "dashboards",
                )
            )
            output(run("tar", "--extract", f"--file={archive}", cwd=folder))
        # Users copy values.yaml, so each of its keys must still be accepted.
        output(run(HELM_4, "template", ROOT / CHART, "--values", folder / LAST_RELEASE / CHART / "values.yaml"))
        server, gateway = ApiServer(folder, stack), dev_cluster(folder, stack)
        with ThreadPoolExecutor(3) as pool:
            runs = {
                f"{version}, {tool}": pool.submit(upgrade_while_stopped, server, version, tool)
                for version in RELEASES
                for tool in TOOLS
            }
            runs |= {f"rolling, {tool}": pool.submit(upgrade_and_roll_back, server, tool) for tool in TOOLS}
            runs |= {
                f"lost Secret, {tool}": pool.submit(lose_the_secret, server, tool, gateway)
                for tool in ("helm-4", "rendered")
            }
        failures = [f"{name}: {done.exception()!r}" for name, done in runs.items() if done.exception()]
        sys.exit("\n".join(failures) or None)


CURRENT = re.search(r'appVersion: "(.*)"', (ROOT / CHART / "Chart.yaml").read_text())[1]
main()
