#!/usr/bin/env python3
"""Prints the licences and notices of the third-party code in the binary. Needs Cargo."""

import json
import os
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

NOTICE = re.compile(r"(licen[cs]e|copying|copyright|notice|unlicense)([-_.][\w.-]*)?(?<!\.rs)", re.IGNORECASE)
GLIBC_FILES = [Path("/usr/share/doc/libc6/copyright"), Path("/usr/share/common-licenses/LGPL-2.1")]
HEADING = """Third-party code in Evenkeel

The binary contains Rust's standard library (MIT OR Apache-2.0) and the crates below. A static one also contains the
GNU C Library (LGPL-2.1-or-later). To link it with another, run deploy/static-binary.sh in Evenkeel's source.
"""


def cargo(*arguments: str) -> str:
    command = [os.environ.get("CARGO", "cargo"), "--quiet", "--locked", *arguments]
    return subprocess.run(command, cwd=Path(__file__).parent, check=True, stdout=subprocess.PIPE, text=True).stdout


def notices() -> str:
    tree = cargo("tree", "--package", "evenkeel-cli", "--edges", "normal,no-proc-macro", "--prefix", "none")
    linked = {" ".join(line.split()[:2]) for line in tree.splitlines()}
    lines = [HEADING]
    files = [("GNU C Library", file) for file in GLIBC_FILES]
    for package in json.loads(cargo("metadata", "--format-version", "1"))["packages"]:
        name = f"{package['name']} v{package['version']}"
        if package["source"] and name in linked:
            lines.append(f"{name}: {package['license']} {package['repository'] or ''}".rstrip())
            # At any depth, because some crates bundle a C library.
            found = sorted(Path(package["manifest_path"]).parent.rglob("*"))
            files += [(name, file) for file in found if NOTICE.fullmatch(file.name)]
    users: defaultdict[str, list[str]] = defaultdict(list)
    for name, file in files:
        if file.is_file():
            users[file.read_text(encoding="utf-8", errors="replace").strip()].append(name)
    lines += [f"\n{'=' * 80}\n{', '.join(dict.fromkeys(names))}\n\n{text}" for text, names in users.items()]
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    try:
        sys.stdout.buffer.write(notices().encode())
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"cannot collect the licences, which needs Cargo and the crates' sources: {error}")
