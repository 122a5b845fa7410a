"""The build backend: hatchling, with the messages compiled from the repository's .proto files."""

import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from hatchling import build
from hatchling.builders.wheel import WheelBuilder

get_requires_for_build_editable = build.get_requires_for_build_editable


def _generate() -> bool:
    """Returns whether this is a checkout. A source distribution has the messages already."""
    if Path("PKG-INFO").exists():
        return False
    protos = Path("../../proto").resolve()
    for version, other in (("v1", "pools"), ("v2", "pools"), ("v3", "elections")):
        files = [str(protos / "evenkeel" / version / f"{name}.proto") for name in ("records", other)]
        subprocess.run(
            [sys.executable, "-m", "grpc_tools.protoc", f"-I{protos}", "--python_out=src", "--pyi_out=src", *files],
            check=True,
        )
        Path("src/evenkeel", version, "__init__.py").touch()
    return True


def build_sdist(sdist_directory: str, config_settings: object = None) -> str:
    _generate()
    return build.build_sdist(sdist_directory)


def build_editable(wheel_directory: str, config_settings: object = None, metadata_directory: object = None) -> str:
    _generate()
    return build.build_editable(wheel_directory)


def build_wheel(
    wheel_directory: str, config_settings: Mapping[str, object] | None = None, metadata_directory: object = None
) -> str:
    builder, name = WheelBuilder(str(Path.cwd())), (config_settings or {}).get("name")
    if name not in (None, "evenkeel-client"):
        raise ValueError(f"name={name}: the only name to ask for is evenkeel-client")
    if _generate() and name is None:
        # The commands of release 0.3.0 install `dist/evenkeel-*.whl`. Indexes refuse a wheel with this classifier.
        builder.raw_config["project"]["name"] = "evenkeel"
        builder.raw_config["project"]["classifiers"].append("Private :: Do Not Upload")
    return Path(next(builder.build(directory=wheel_directory, versions=["standard"]))).name
