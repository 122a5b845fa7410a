"""Builds the load programs, against this checkout's clients or those of an earlier commit."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
LOADS = Path(__file__).resolve().parent / "loads"
BUILT = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve() / "availability"
BUILD_SECONDS_MAX = 1800
GENERATOR = re.compile(r"grpcio-tools==[\d.]+")

RUST_MANIFEST = """\
[package]
name = "rust_load"
edition = "2024"

[[bin]]
name = "rust_load"
path = "{source}"

[dependencies]
evenkeel-client.path = "{client}"
tokio = {{ version = "1", features = ["rt-multi-thread", "time"] }}

[profile.dev]
debug = false
# Without it, a TLS handshake takes so long that the control misses deadlines.
opt-level = 1

[workspace]
"""


def run(*command, **variables):
    environment = os.environ | variables
    subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, check=True, timeout=BUILD_SECONDS_MAX)


class Release:
    """One version of the clients. Its programs stay in `folder`, where later runs find them."""

    def __init__(self, folder, sources, rust_load):
        self._folder = folder
        self._sources = sources
        java_path = f"{folder}/client.jar:{folder}"
        python = [folder / "venv/bin/python", "-B", LOADS / "load.py"]
        self.commands = {
            "rust": [rust_load],
            "go": [folder / "go_load"],
            "java": ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", java_path, "Load"],
            "threads": [*python, "threads"],
            "aio": [*python, "aio"],
        }

    def _build_go(self):
        # With the race detector, it shares the build of the dependencies with clients/go/run.
        build = ["build", "-race", "-buildvcs=false", "-o", self._folder / "go_load", LOADS / "load.go"]
        run("go", "-C", self._sources / "clients/go", *build, CGO_ENABLED="1", CC=os.environ.get("CC", "gcc"))

    def _build_java(self):
        """Needs the client's jar."""
        jars = (self._sources / "clients/java/target").glob("evenkeel-client-*[0-9].jar")
        jar = shutil.copy(max(jars, key=os.path.getmtime), self._folder / "client.jar")
        run("javac", "-Xlint:all", "-Werror", "-cp", jar, "-d", self._folder, LOADS / "Load.java")

    def _build_python(self):
        # pip generates files beside the sources.
        copy = self._folder / "python"
        shutil.rmtree(copy, ignore_errors=True)
        for part in ("proto", "clients/python"):
            shutil.copytree(self._sources / part, copy / part)
        # The generator that an earlier release pins may have no wheel for this Python, so every release uses ours.
        project = copy / "clients/python/pyproject.toml"
        [generator] = GENERATOR.findall((ROOT / "clients/python/pyproject.toml").read_text())
        project.write_text(GENERATOR.sub(generator, project.read_text()))
        run(sys.executable, "-m", "venv", self._folder / "venv")
        run(self._folder / "venv/bin/pip", "install", "--quiet", "--disable-pip-version-check", copy / "clients/python")


class Checkout(Release):
    """Cargo builds its Rust program, as an example of the workspace."""

    def __init__(self, rust_load):
        super().__init__(BUILT / "checkout", ROOT, rust_load)

    def build(self):
        self._folder.mkdir(parents=True, exist_ok=True)
        run(ROOT / "clients/java/run", "build")
        self._build_java()
        self._build_go()
        self._build_python()


class Earlier(Release):
    def __init__(self, revision):
        find = ["git", "-C", ROOT, "rev-parse", "--verify", f"{revision}^{{commit}}"]
        self._commit = subprocess.check_output(find, text=True).strip()
        folder = BUILT / self._commit
        super().__init__(folder, folder / "sources", folder / "rust/target/debug/rust_load")

    def build(self):
        self._sources.mkdir(parents=True, exist_ok=True)
        archive = self._folder / "sources.tar"
        run("git", "-C", ROOT, "archive", "--output", archive, self._commit)
        run("tar", "--extract", "--file", archive, "--directory", self._sources)
        self._build_rust()
        if not (self._folder / "client.jar").exists():
            run("mvn", "--batch-mode", "--quiet", "-DskipTests", "-f", self._sources / "clients/java", "package")
        self._build_java()
        self._build_go()
        self._build_python()

    def _build_rust(self):
        project = self._folder / "rust"
        project.mkdir(exist_ok=True)
        manifest = project / "Cargo.toml"
        manifest.write_text(RUST_MANIFEST.format(source=LOADS / "load.rs", client=self._sources / "crates/client"))
        shutil.copy(self._sources / "Cargo.lock", project)
        cargo = os.environ.get("CARGO", "cargo")
        run(cargo, "build", "--quiet", "--manifest-path", manifest, "--target-dir", project / "target")
