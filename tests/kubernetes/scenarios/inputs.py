"""The releases under test: a checkout, and a static binary whose image is on the node."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[3]
LAST_RELEASE = "0.8.0"
LAST_RELEASE_COMMIT = "5edb7816"
# The name that the manual pushes. The node has the image already, and pulls nothing.
REPOSITORY = "registry.example.net/evenkeel"


def binary(variable):
    path = Path(os.environ.get(variable, ""))
    if not path.is_file():
        sys.exit(f'{variable}="{os.environ.get(variable, "")}": no such file; set it to a static binary')
    return path.resolve()


def version(program):
    return subprocess.check_output([program, "--version"], text=True).split()[1]


def load_image(program):
    with tempfile.NamedTemporaryFile() as archive:
        name = f"{REPOSITORY}:{version(program)}"
        subprocess.run([CHECKOUT / "deploy/image/archive.py", program, archive.name, name], check=True)
        subprocess.run(["ctr", "images", "import", archive.name], check=True, stdout=subprocess.DEVNULL)


def check_out_last_release(folder):
    folder.mkdir()
    archive = subprocess.check_output(["git", "-C", CHECKOUT, "archive", LAST_RELEASE_COMMIT, "deploy", "docs"])
    subprocess.run(["tar", "--extract", "--directory", folder], input=archive, check=True)
    return folder
