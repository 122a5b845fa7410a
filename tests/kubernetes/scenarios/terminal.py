"""A user's shell, in an empty folder with `deploy/` of a checkout and its `evenkeel` on the PATH."""

import contextlib
import json
import os
import signal
import subprocess
import time
from pathlib import Path

from manual import Manual
from waiting import DEADLINE_SECONDS

ONE_NODE = Path(__file__).resolve().parents[1] / "one-node.yaml"
# The only departure from the manual.
HELM = f"""helm() {{
    case "$1" in
    install) command helm install --values '{ONE_NODE}' --timeout {DEADLINE_SECONDS}s "${{@:2}}" ;;
    upgrade | rollback | test | uninstall) command helm "$1" --timeout {DEADLINE_SECONDS}s "${{@:2}}" ;;
    *) command helm "$@" ;;
    esac
}}"""


class Terminal:
    def __init__(self, folder):
        self.folder = folder
        self.began = time.monotonic()
        (folder / "bin").mkdir()
        (folder / "exports").touch()
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("EVENKEEL_")}
        self.environment |= {"PATH": f"{folder}/bin:{os.environ['PATH']}", "XDG_CONFIG_HOME": str(folder)}

    def use(self, checkout, binary):
        """Switches to the chart, manual and command line of a release."""
        for link, target in {"deploy": checkout / "deploy", "bin/evenkeel": binary}.items():
            (self.folder / link).unlink(missing_ok=True)
            (self.folder / link).symlink_to(target)
        self.manual = Manual(checkout / "docs/operations/kubernetes.md")

    def follow(self, first, last=None):
        """Runs a recipe of the manual. What it exports stays set."""
        return self.run(self.manual.recipe(first, last), then="export -p > exports")

    def run(self, script, then=""):
        self._show(script)
        return self._succeed(f"{script}\n{then}")

    def refused(self, script):
        """Runs commands that must fail, and returns their error message."""
        self._show(script)
        code, output, error = self._finish(script)
        assert code != 0, f"{script} succeeded:\n{output}"
        return error

    def json(self, script):
        return json.loads(self._succeed(f"{script} --output json"))

    @contextlib.contextmanager
    def background(self, script):
        self._show(script)
        with self._started(f"{script}\nwait", subprocess.DEVNULL):
            yield

    def _show(self, script):
        print(f"{time.monotonic() - self.began:4.0f} s $ " + script.replace("\n", "\n" + " " * 9))

    def _succeed(self, script):
        code, output, error = self._finish(script)
        assert code == 0, f"exit code {code} of {script}\n{output}{error}"
        return output

    def _finish(self, script):
        with self._started(script, subprocess.PIPE) as shell:
            # Longer than helm's own timeout, whose message says more.
            output, error = shell.communicate(timeout=2 * DEADLINE_SECONDS)
        return shell.returncode, output, error

    @contextlib.contextmanager
    def _started(self, script, output):
        with subprocess.Popen(
            ["bash", "-euo", "pipefail", "-c", f"{HELM}\nsource ./exports\n{script}"],
            cwd=self.folder,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            text=True,
            start_new_session=True,
        ) as shell:
            try:
                yield shell
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(shell.pid, signal.SIGKILL)
