"""Runs a command against a cluster from `evenkeel init`, with TLS and tokens: `installed_cluster.py BINARY COMMAND...`.

The broker has the files of its bundle, below a temporary folder and on free ports. The command gets the CLI's variables
with the operator's token, and in CLUSTER_FOLDER the folder of `init`.
"""

import os
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from local_processes import ENVIRONMENT, Processes, reserve_port, until


def main(binary, command):
    with ExitStack() as cleanup:
        root = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="evenkeel-installed-")))
        folder, etc = root / "prod", root / "etc"
        variables = ENVIRONMENT | {"XDG_CONFIG_HOME": str(root)}
        init = [binary, "init", folder, "--host", "127.0.0.1", "--partitions", "3"]
        subprocess.run(init, env=variables, check=True, capture_output=True)
        etc.mkdir()
        subprocess.run(["tar", "-xf", folder / "broker-0.tar", "-C", etc], check=True)

        grpc, api, broker, monitoring = (reserve_port(cleanup) for _ in range(4))
        settings = (etc / "broker.toml").read_text().replace(":26501", f":{broker}")
        (etc / "broker.toml").write_text(settings.replace("/etc/evenkeel", str(etc)).replace("/var/lib/evenkeel", str(root)))
        flags = [f"--gateway-port={grpc}", f"--gateway-api-port={api}", f"--network-port={broker}"]
        flags += [f"--network-monitoring-port={monitoring}", "--auth-client-certificates=true"]
        processes = cleanup.enter_context(Processes(root))
        processes.start("broker", [binary, "broker", "--config", etc / "broker.toml", *flags])

        variables = {
            "EVENKEEL_GATEWAY": f"127.0.0.1:{grpc}",
            "EVENKEEL_API": f"https://127.0.0.1:{api}",
            "EVENKEEL_CA": str(folder / "ca.crt"),
            "EVENKEEL_TOKEN_FILE": str(folder / "operator.token"),
            "CLUSTER_FOLDER": str(folder),
        }

        def is_ready():
            processes.check()
            steps = ("put ready yes", "delete ready", "list")
            return all(processes.succeeds([binary, *step.split()], variables) for step in steps)

        until("the cluster to serve", is_ready)
        return subprocess.run(command, env=ENVIRONMENT | variables | {"EVENKEEL_BINARY": binary}, check=False).returncode


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    sys.exit(main(os.path.abspath(sys.argv[1]), sys.argv[2:]))
