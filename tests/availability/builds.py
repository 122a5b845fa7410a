"""Builds the load programs, against this checkout's clients or those of an earlier commit."""

import fcntl
import hashlib
import os
import re
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
LOADS = Path(__file__).resolve().parent / "loads"
BUILT = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve() / "availability"
CLIENTS = ("rust", "go", "java", "threads", "aio")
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
# Without it, a TLS handshake takes so long that calls miss their deadlines.
opt-level = 1

[workspace]
"""


def run(*command, **variables):
    environment = os.environ | variables
    subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, check=True, timeout=BUILD_SECONDS_MAX)


@contextmanager
def build_lock():
    """Runs may begin side by side. The later ones find everything built, and so replace no program that is running."""
    BUILT.mkdir(parents=True, exist_ok=True)
    with (BUILT / "lock").open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


def _build_if_changed(stamp, files, build):
    digest = hashlib.sha256()
    for file in sorted(files):
        digest.update(file.read_bytes())
    if not stamp.exists() or stamp.read_text() != digest.hexdigest():
        stamp.unlink(missing_ok=True)
        build()
        stamp.write_text(digest.hexdigest())


class Release:
    """One version of the clients. Its programs stay in `folder`, where later runs find them."""

    def __init__(self, folder, sources, rust_load):
        self._folder = folder
        self._sources = sources
        # With a small first heap, the JVM's memory follows what the program keeps.
        java = ["java", "-Xms64m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
        python = [folder / "venv/bin/python", "-B", LOADS / "load.py"]
        self.commands = {
            "rust": [rust_load],
            "go": [folder / "go_load_race"],
            "java": [*java, "-cp", f"{folder}/client.jar:{folder}", "Load"],
            "threads": [*python, "threads"],
            "aio": [*python, "aio"],
        }
        # For the rows that measure speed and memory, which the race detector would distort.
        self.measured = self.commands | {"go": [folder / "go_load"]}

    def build(self, clients, is_measured):
        self._folder.mkdir(parents=True, exist_ok=True)
        self._fetch_sources()
        if "rust" in clients:
            self._build_rust()
        if "go" in clients:
            self._build_go("load.go", "go_load_race", "-race")
            if is_measured:
                self._build_go("load.go", "go_load")
        if "java" in clients:
            self._build_java()
        if "threads" in clients or "aio" in clients:
            parts = [self._sources / "proto", self._sources / "clients/python"]
            files = [file for part in parts for kind in ("py", "proto", "toml") for file in part.rglob(f"*.{kind}")]
            _build_if_changed(self._folder / "python.built", files, self._build_python)

    def _build_go(self, source, program, *flags):
        """With the race detector, it shares the build of the dependencies with clients/go/run."""
        build = ["build", *flags, "-buildvcs=false", "-o", self._folder / program, LOADS / source]
        run("go", "-C", self._sources / "clients/go", *build, CGO_ENABLED="1", CC=os.environ.get("CC", "gcc"))

    def _build_java(self):
        self._build_jar()
        jar = max((self._sources / "clients/java/target").glob("evenkeel-client-*[0-9].jar"), key=os.path.getmtime)

        def compile_program():
            copy = shutil.copy(jar, self._folder / "client.jar")
            run("javac", "-Xlint:all", "-Werror", "-cp", copy, "-d", self._folder, LOADS / "Load.java")

        _build_if_changed(self._folder / "java.built", [jar, LOADS / "Load.java"], compile_program)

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
    def __init__(self, rust_load):
        super().__init__(BUILT / "checkout", ROOT, rust_load)
        self.control = [self._folder / "control"]

    def build_control(self):
        self._folder.mkdir(parents=True, exist_ok=True)
        self._build_go("control.go", "control", "-race")

    def _fetch_sources(self):
        """They are here."""

    def _build_rust(self):
        """Cargo builds that program, as an example of the workspace."""

    def _build_jar(self):
        run(ROOT / "clients/java/run", "build")


class Earlier(Release):
    def __init__(self, revision):
        find = ["git", "-C", ROOT, "rev-parse", "--verify", f"{revision}^{{commit}}"]
        self._commit = subprocess.check_output(find, text=True).strip()
        folder = BUILT / self._commit
        super().__init__(folder, folder / "sources", folder / "rust_load")

    def _fetch_sources(self):
        def extract():
            self._sources.mkdir(exist_ok=True)
            archive = self._folder / "sources.tar"
            run("git", "-C", ROOT, "archive", "--output", archive, self._commit)
            run("tar", "--extract", "--file", archive, "--directory", self._sources)
            archive.unlink()

        _build_if_changed(self._folder / "sources.built", [], extract)

    def _build_rust(self):
        """Builds only the client's crate. All earlier releases share the build of its dependencies."""

        def compile_program():
            project = self._folder / "rust"
            project.mkdir(exist_ok=True)
            manifest = project / "Cargo.toml"
            manifest.write_text(RUST_MANIFEST.format(source=LOADS / "load.rs", client=self._sources / "crates/client"))
            shutil.copy(self._sources / "Cargo.lock", project)
            cargo = os.environ.get("CARGO", "cargo")
            run(cargo, "build", "--quiet", "--manifest-path", manifest, "--target-dir", BUILT / "cargo")
            shutil.copy(BUILT / "cargo/debug/rust_load", self._folder)

        _build_if_changed(self._folder / "rust.built", [LOADS / "load.rs"], compile_program)

    def _build_jar(self):
        if not (self._folder / "client.jar").exists():
            run("mvn", "--batch-mode", "--quiet", "-DskipTests", "-f", self._sources / "clients/java", "package")
