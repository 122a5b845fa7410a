#!/usr/bin/env python3
"""Writes the container image as an OCI archive, and prints the image's name.

It needs no container engine and no registry. `docker load`, `ctr images import` and skopeo read the archive.
The same binary, commit and SOURCE_DATE_EPOCH give the same bytes.
"""

import argparse
import gzip
import hashlib
import io
import json
import os
import re
import subprocess
import sys
import tarfile
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
USER = 65532
HOME = "var/lib/evenkeel"
SECOND_NS = 1_000_000_000
OCI = "application/vnd.oci.image"
ARCHITECTURES = {"X86-64": "amd64", "AArch64": "arm64"}
NAME = re.compile(r"(?:[\w.-]+(?::\d+)?/)?[a-z0-9][a-z0-9._/-]*:\w[\w.-]{0,127}", re.ASCII)


@dataclass
class Entry:
    """A file in a tar archive, or a folder if it has no content."""

    path: str
    content: bytes | None = None
    mode: int = 0o644
    owner: int = 0


def root_filesystem(binary: bytes) -> list[Entry]:
    return [
        Entry("etc", mode=0o755),
        Entry("etc/group", f"evenkeel:x:{USER}:\n".encode()),
        # The C library inside the binary uses only these sources for names. Others would be shared libraries.
        Entry("etc/nsswitch.conf", b"hosts: files dns\n"),
        Entry("etc/passwd", f"evenkeel:x:{USER}:{USER}::/{HOME}:/sbin/nologin\n".encode()),
        Entry("evenkeel", binary, mode=0o755),
        Entry("licenses", mode=0o755),
        Entry("licenses/LICENSE", (ROOT / "LICENSE").read_bytes()),
        Entry("licenses/THIRD-PARTY", run(sys.executable, ROOT / "deploy/notices.py").encode()),
        Entry("tmp", mode=0o1777),
        Entry("var", mode=0o755),
        Entry("var/lib", mode=0o755),
        # A new volume mounted here inherits this owner.
        Entry(HOME, mode=0o755, owner=USER),
    ]


def container_config(version: str, revision: str, created: str) -> dict[str, object]:
    labels = {
        "title": "Evenkeel",
        "description": "A replicated key-value store that keeps its leaders balanced: broker, gateway and command line",
        "licenses": "Apache-2.0",
        "version": version,
        "revision": revision,
        "created": created,
    }
    return {
        "User": f"{USER}:{USER}",
        "WorkingDir": f"/{HOME}",
        "Entrypoint": ["/evenkeel"],
        "Cmd": ["--help"],
        # gRPC of the gateway and of the broker, HTTP API of the gateway, metrics and health of both.
        "ExposedPorts": {f"{port}/tcp": {} for port in (26500, 26501, 8080, 9600)},
        "StopSignal": "SIGTERM",
        # Checks liveness rather than readiness. Swarm and others kill unhealthy containers, and must not kill a
        # broker that only waits for its peers or is catching up. With TLS, set an https URL, and EVENKEEL_CA.
        "Env": ["EVENKEEL_PROBE_URL=http://127.0.0.1:9600/actuator/health/liveness"],
        "Healthcheck": {
            "Test": ["CMD", "/evenkeel", "probe", "http"],
            "Interval": 5 * SECOND_NS,
            "Timeout": 5 * SECOND_NS,
            "StartPeriod": 30 * SECOND_NS,
            "Retries": 3,
        },
        "Labels": {f"org.opencontainers.image.{key}": value for key, value in labels.items()},
    }


def tar(entries: list[Entry], modified: int) -> bytes:
    written = io.BytesIO()
    with tarfile.open(fileobj=written, mode="w") as archive:
        for entry in entries:
            info = tarfile.TarInfo(entry.path)
            info.type = tarfile.DIRTYPE if entry.content is None else tarfile.REGTYPE
            info.size, info.mode, info.mtime = len(entry.content or b""), entry.mode, modified
            info.uid = info.gid = entry.owner
            archive.addfile(info, io.BytesIO(entry.content or b""))
    return written.getvalue()


def encode(value: object) -> bytes:
    return json.dumps(value).encode()


def digest(blob: bytes) -> str:
    return f"sha256:{hashlib.sha256(blob).hexdigest()}"


def descriptor(kind: str, blob: bytes) -> dict[str, object]:
    return {"mediaType": f"{OCI}.{kind}", "digest": digest(blob), "size": len(blob)}


def blob_path(blob: bytes) -> str:
    return f"blobs/{digest(blob).replace(':', '/')}"


def qualified(name: str) -> str:
    """The name under which containerd, and so Kubernetes, looks for an image."""
    first, slash, _ = name.partition("/")
    if not slash:
        return f"docker.io/library/{name}"
    return name if first == "localhost" or "." in first or ":" in first else f"docker.io/{name}"


def layout(name: str, config: bytes, layer: bytes) -> list[Entry]:
    """The files of an OCI image layout with one image of one layer."""
    manifest = encode(
        {
            "schemaVersion": 2,
            "mediaType": f"{OCI}.manifest.v1+json",
            "config": descriptor("config.v1+json", config),
            "layers": [descriptor("layer.v1.tar+gzip", layer)],
        }
    )
    names = {"io.containerd.image.name": qualified(name), "org.opencontainers.image.ref.name": name.rpartition(":")[2]}
    image = descriptor("manifest.v1+json", manifest) | {"annotations": names}
    # Docker before version 25 reads only this.
    for_docker = [{"Config": blob_path(config), "RepoTags": [name], "Layers": [blob_path(layer)]}]
    return [
        Entry("oci-layout", encode({"imageLayoutVersion": "1.0.0"})),
        Entry("index.json", encode({"schemaVersion": 2, "mediaType": f"{OCI}.index.v1+json", "manifests": [image]})),
        Entry("manifest.json", encode(for_docker)),
        Entry("blobs", mode=0o755),
        Entry("blobs/sha256", mode=0o755),
        *(Entry(blob_path(blob), blob) for blob in (manifest, config, layer)),
    ]


def run(*command: str | Path) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def architecture(binary: Path) -> str:
    """Exits unless the binary can run in an empty image."""
    if not binary.is_file() or not os.access(binary, os.X_OK):
        sys.exit(f"{binary}: no such program; run deploy/static-binary.sh first")
    headers = run("readelf", "--file-header", "--program-headers", binary)
    if "INTERP" in headers:
        sys.exit(
            f"{binary}: needs shared libraries, which the image does not have; build it with deploy/static-binary.sh"
        )
    for machine, name in ARCHITECTURES.items():
        if machine in headers:
            return name
    sys.exit(f"{binary}: for a machine that the image is not made for; build it on an x86-64 or ARM64 one")


def stripped(binary: Path) -> bytes:
    """Keeps function names, so that panics can be read. Line numbers are removed."""
    with tempfile.TemporaryDirectory() as folder:
        copy = Path(folder, "evenkeel")
        run("strip", "--strip-debug", "-o", copy, binary)
        return copy.read_bytes()


def revision() -> str:
    try:
        command = ["git", "-C", str(Path(__file__).parent), "rev-parse", "HEAD"]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()
    except (OSError, subprocess.CalledProcessError):
        return "unknown"


def write_image(binary: Path, file: Path, name: str | None) -> str:
    platform = {"architecture": architecture(binary), "os": "linux"}
    version = run(binary, "--version").split()[1]
    name = name or f"evenkeel:{version}"
    if ":" not in name.rpartition("/")[2]:
        name += ":latest"
    if not NAME.fullmatch(name):
        sys.exit(f'"{name}" is not the name of an image; write it like evenkeel:{version}')
    now = int(os.environ.get("SOURCE_DATE_EPOCH") or time.time())
    created = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(now))
    layer = tar(root_filesystem(stripped(binary)), now)
    config = platform | {
        "created": created,
        "config": container_config(version, revision(), created),
        "rootfs": {"type": "layers", "diff_ids": [digest(layer)]},
        "history": [{"created": created, "created_by": "deploy/image/archive.py"}],
    }
    # Higher levels take several times as long, and save a tenth.
    file.write_bytes(tar(layout(name, encode(config), gzip.compress(layer, compresslevel=1, mtime=0)), now))
    return name


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="what deploy/static-binary.sh builds")
    parser.add_argument("file", type=Path, help="the archive to write")
    parser.add_argument("name", nargs="?", help="the image's name and tag (default: evenkeel:VERSION)")
    arguments = parser.parse_args()
    try:
        print(write_image(arguments.binary.absolute(), arguments.file, arguments.name))
    except (OSError, ValueError, subprocess.CalledProcessError) as error:
        sys.exit(f"cannot build the image: {error}")


if __name__ == "__main__":
    main()
