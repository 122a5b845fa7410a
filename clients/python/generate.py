"""Build hook: compiles the repository's public .proto files into the package `evenkeel.v1`."""

import subprocess
import sys
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class GenerateMessages(BuildHookInterface[Any]):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        source = Path(self.root, "src")
        protos = Path(self.root).resolve().parents[1] / "proto"
        files = [str(protos / "evenkeel" / "v1" / f"{name}.proto") for name in ("records", "pools")]
        outputs = [f"--python_out={source}", f"--pyi_out={source}"]
        subprocess.run([sys.executable, "-m", "grpc_tools.protoc", f"-I{protos}", *outputs, *files], check=True)
        (source / "evenkeel" / "v1" / "__init__.py").touch()
