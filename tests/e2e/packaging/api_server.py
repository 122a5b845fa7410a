"""A Kubernetes API server on loopback, with RBAC and garbage collection but no nodes. Jobs run as local processes."""

import base64
import contextlib
import json
import shutil
import socket
import ssl
import subprocess
import time
from http.client import HTTPSConnection
from pathlib import Path

TIMEOUT_SECONDS = 180
# Gives a process a pod's service account, in a mount namespace of its own.
IN_POD = """mount -t tmpfs tmpfs /var/run && mkdir -p /var/run/secrets/kubernetes.io &&
ln -s "$0" /var/run/secrets/kubernetes.io/serviceaccount && exec "$@" """


def program(name):
    """One of the same release as the API server."""
    server = shutil.which("kube-apiserver")
    assert server, "this test needs conda-forge's kubernetes-server, kubernetes-client and etcd in one prefix"
    return Path(server).with_name(name)


def run(*command, **options):
    return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False, **options)


def output(done):
    assert done.returncode == 0, f"{done.args}: {done.stderr}"
    return done.stdout


def wait_for(what, condition):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        time.sleep(0.25)


def free_ports(count):
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


@contextlib.contextmanager
def started(*command, **options):
    with subprocess.Popen(command, **options) as process:
        try:
            yield process
        finally:
            process.kill()


class ApiServer:
    def __init__(self, folder, stack):
        self.folder = folder
        store, peers, self.port = free_ports(3)
        store, peers, url = f"http://127.0.0.1:{store}", f"http://127.0.0.1:{peers}", f"https://127.0.0.1:{self.port}"
        self.env = {"HOME": str(folder), "KUBECONFIG": str(folder / "config")}
        output(run("openssl", "genrsa", "-out", folder / "key", "2048"))
        (folder / "tokens").write_text("test,admin,admin,system:masters\n")
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "users": [{"name": "test", "user": {"token": "test"}}],
            "clusters": [{"name": "test", "cluster": {"server": url, "certificate-authority": "pki/apiserver.crt"}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        }
        (folder / "config").touch(0o600)
        (folder / "config").write_text(json.dumps(config))

        processes = {}

        def start(name, flags):
            log = stack.enter_context((folder / f"{name}.log").open("w"))
            process = started(program(name), *flags.split(), cwd=folder, env={}, stdout=log, stderr=log)
            processes[name] = stack.enter_context(process)

        def is_ready():
            for name, process in processes.items():
                assert process.poll() is None, f"{name} has ended: {(folder / f'{name}.log').read_text()[-2000:]}"
            # Asking with kubectl would take the CPU that the server needs.
            with contextlib.suppress(OSError):
                context = ssl.create_default_context(cafile=folder / "pki/apiserver.crt")
                with contextlib.closing(HTTPSConnection("127.0.0.1", self.port, timeout=10, context=context)) as server:
                    server.request("GET", "/readyz", headers={"Authorization": "Bearer test"})
                    return server.getresponse().status == 200
            return False

        start(
            "etcd",
            f"--listen-client-urls {store} --advertise-client-urls {store} --listen-peer-urls {peers} "
            f"--initial-advertise-peer-urls {peers} --initial-cluster default={peers} --unsafe-no-fsync",
        )
        start(
            "kube-apiserver",
            f"--etcd-servers {store} --bind-address 127.0.0.1 --advertise-address 127.0.0.1 --secure-port {self.port} "
            "--endpoint-reconciler-type none --cert-dir pki --token-auth-file tokens --authorization-mode RBAC "
            "--enable-admission-plugins OwnerReferencesPermissionEnforcement "
            "--disable-admission-plugins StorageObjectInUseProtection --service-cluster-ip-range 10.96.0.0/16 "
            f"--service-account-issuer {url} --service-account-key-file key --service-account-signing-key-file key",
        )
        wait_for("the API server", is_ready)
        start(
            "kube-controller-manager",
            "--kubeconfig config --controllers garbagecollector --leader-elect=false --secure-port 0",
        )


class Namespace:
    def __init__(self, server, name, binary):
        self.server, self.name, self.binary = server, name, binary
        self.finished = set()
        self.kubectl("create", "namespace", name)

    def call(self, tool, *words, **options):
        return run(shutil.which(tool), "--namespace", self.name, *words, env=self.server.env, **options)

    def kubectl(self, *words, **options):
        return output(self.call(program("kubectl"), *words, **options))

    def get(self, *words):
        return json.loads(self.kubectl("get", *words, "--ignore-not-found", "--output=json") or "{}")

    def create(self, *objects):
        self.kubectl("create", "--filename=-", input=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))

    def secret(self, name):
        return {key: base64.b64decode(text).decode() for key, text in self.get("secret", name).get("data", {}).items()}

    def new_jobs(self, component):
        """The pods of the Jobs that have not run yet."""
        jobs = self.get("jobs", f"--selector=app.kubernetes.io/component={component}").get("items", [])
        new = [job for job in jobs if job["metadata"]["uid"] not in self.finished]
        self.finished |= {job["metadata"]["uid"] for job in new}
        return [job["spec"]["template"]["spec"] for job in new]

    def run_pod(self, pod, *flags):
        """Runs the pod's command with its service account, and with its variables except those of a connection."""
        account = self.server.folder / f"account-{self.name}"
        account.mkdir(exist_ok=True)
        (account / "token").write_text(self.kubectl("create", "token", pod["serviceAccountName"]).strip())
        (account / "namespace").write_text(self.name)
        shutil.copy(self.server.folder / "pki/apiserver.crt", account / "ca.crt")
        [container] = pod["containers"]
        env = {each["name"]: each["value"] for each in container.get("env", []) if "_CLI_" in each["name"]}
        env |= {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": str(self.server.port)}
        env |= {"PATH": "/usr/bin:/bin", "HOME": str(account)}
        return run("unshare", "--mount", "sh", "-c", IN_POD, account, self.binary, *container["args"], *flags, env=env)
