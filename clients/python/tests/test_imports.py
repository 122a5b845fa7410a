import ast
from graphlib import TopologicalSorter
from pathlib import Path

import evenkeel

PACKAGE = Path(evenkeel.__file__).parent


def module_name(path):
    return ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts).removesuffix(".__init__")


def imports(path, modules):
    """The modules that a file imports, also inside functions."""
    for node in ast.walk(ast.parse(path.read_bytes())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path} has a relative import"
            for alias in node.names:
                submodule = f"{node.module}.{alias.name}"
                yield submodule if submodule in modules else node.module


def test_modules_form_no_cycle():
    modules = {module_name(path): path for path in PACKAGE.rglob("*.py")}
    graph = {name: set(imports(path, modules)) for name, path in modules.items()}
    assert "evenkeel.client" in graph["evenkeel"]
    # Raises an error that names the cycle.
    TopologicalSorter(graph).prepare()
