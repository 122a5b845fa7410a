"""The build backend: hatchling, with the messages compiled from the repository's .proto files."""

import subprocess
import sys
from pathlib import Path

from hatchling import build

get_requires_for_build_editable = build.get_requires_for_build_editable


def _generate() -> None:
    """A source distribution has the messages already."""
    if Path("PKG-INFO").exists():
        return
    protos = Path("../../proto").resolve()
    for version, other in (("v1", "pools"), ("v2", "pools"), ("v3", "elections")):
        files = [str(protos / "evenkeel" / version / f"{name}.proto") for name in ("records", other)]
        subprocess.run(
            [sys.executable, "-m", "grpc_tools.protoc", f"-I{protos}", "--python_out=src", "--pyi_out=src", *files],
            check=True,
        )
        Path("src/evenkeel", version, "__init__.py").touch()


def build_sdist(sdist_directory: str, config_settings: object = None) -> str:
    _generate()
    return build.build_sdist(sdist_directory)


def build_editable(wheel_directory: str, config_settings: object = None, metadata_directory: object = None) -> str:
    _generate()
    return build.build_editable(wheel_directory)


def build_wheel(wheel_directory: str, config_settings: object = None, metadata_directory: object = None) -> str:
    _generate()
    return build.build_wheel(wheel_directory)
