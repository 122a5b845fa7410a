"""The Helm release `evenkeel` in namespace `store`, as the manual names them."""

import base64
import re

from gateway import Gateway
from load import Load
from waiting import DEADLINE_SECONDS, equal, eventually

KUBECTL = "kubectl -n store"
UPGRADE = "helm upgrade evenkeel deploy/helm/evenkeel -n store --reuse-values --wait --wait-for-jobs"


class Release:
    def __init__(self, terminal):
        self.terminal = terminal
        self.secret = "evenkeel-security"
        # Every write that a load got acknowledged.
        self.acknowledged = {}

    def install(self, flags=""):
        self.terminal.run(f"{self.terminal.manual.recipe('helm install')} {flags}")

    def run_as_advised(self, command, reason):
        """The chart must refuse the command for this reason, and accept it with the flag that it advises."""
        error = self.terminal.refused(command)
        advice = re.search(r"add (--set [\w.=,]*\w)", error)
        assert reason in error and advice, error
        self.terminal.run(f"{command} {advice[1]}")

    def gateway(self, token="operator", **address):
        """A client with one of the tokens in the Secret, or with none."""
        encoded = self.terminal.json(f"{KUBECTL} get secret {self.secret}")["data"]
        files = {name: base64.b64decode(content).decode() for name, content in encoded.items()}
        return Gateway(files["ca.crt"], token and files[f"{token}.token"], **address)

    def load(self):
        return Load(self.gateway("app"), self.acknowledged)

    def write_records(self):
        with self.load():
            pass

    def pods(self, component):
        found = self.terminal.json(f"{KUBECTL} get pods --selector app.kubernetes.io/component={component}")
        return {pod["metadata"]["name"]: pod for pod in found["items"]}

    def containers(self, component):
        """The running container of each pod. Its id changes with every restart."""
        return {
            name: status["containerID"].removeprefix("containerd://")
            for name, pod in self.pods(component).items()
            for status in pod["status"].get("containerStatuses", [])
            if "running" in status["state"]
        }

    def volumes(self):
        claims = self.terminal.json(f"{KUBECTL} get persistentvolumeclaims")["items"]
        return {claim["metadata"]["name"]: claim["spec"].get("volumeName") for claim in claims}

    def evenkeel(self, arguments):
        return self.terminal.run(f"{KUBECTL} exec evenkeel-broker-0 -- /evenkeel {arguments}")

    def assert_brokers(self, count):
        """Exactly so many brokers are members, and each holds replicas."""
        members = self.gateway().members()
        equal({node: each["state"] for node, each in members.items()}, dict.fromkeys(range(count), "ACTIVE"))
        assert all(each["replicas"] for each in members.values()), members
        eventually(lambda: equal(sorted(self.pods("broker")), [f"evenkeel-broker-{node}" for node in range(count)]))

    def assert_no_crashes(self):
        pods = self.pods("broker") | self.pods("gateway")
        equal([name for name, pod in pods.items() if pod["status"]["containerStatuses"][0]["restartCount"]], [])

    def assert_intact(self):
        """The cluster is healthy, its replicas agree, and they hold each acknowledged write, applied once."""
        self.evenkeel(f"health --wait-healthy --for {DEADLINE_SECONDS}s")
        self.evenkeel("verify")
        stored = self.gateway().records()
        wrong = [key for key, value in self.acknowledged.items() if stored.get(key) != (value, 1)]
        assert self.acknowledged and not wrong, f"{len(wrong)} records are lost or changed, such as {wrong[:5]}"

    def describe(self):
        """What helps to understand a failure."""
        return self.terminal.run(
            f"{KUBECTL} get pods,jobs,persistentvolumeclaims; {KUBECTL} events | tail -n 40\n"
            f"for pod in $({KUBECTL} get pods -o name); do {KUBECTL} logs $pod --prefix --tail 40 || true; done"
        )

    def remove(self):
        # Unlike `helm uninstall`, this works in whatever state a scenario has failed.
        self.terminal.run(
            f"{KUBECTL} delete statefulsets,deployments,replicasets,cronjobs,jobs --all --cascade=orphan\n"
            f"{KUBECTL} delete pods --all --now\n"
            "kubectl delete namespace store --ignore-not-found\n"
            "kubectl delete clusterroles,clusterrolebindings --selector app.kubernetes.io/instance=evenkeel"
        )
