import tomllib
from pathlib import Path

CLIENT = Path(__file__).parents[1]


def test_the_tests_install_the_lowest_versions_that_the_client_declares():
    declared = tomllib.loads((CLIENT / "pyproject.toml").read_text())["project"]["dependencies"]
    installed = (CLIENT / "../../tests/e2e/interfaces/requirements-client.txt").read_text().splitlines()
    assert declared and {requirement.replace(">=", "==") for requirement in declared} <= set(installed)
