"""Import rules: packages depend on each other in one direction, and a node needs no test library."""

from __future__ import annotations

import ast
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
FOR_TESTS = ("pytest", "hypothesis", "raftkv_testing")
SUITES = ("fixtures", "plugin", "storage", "transport")
"""Modules of `raftkv_testing` with these prefixes may need pytest and Hypothesis."""


def _imported(path: Path) -> Iterator[tuple[int, str]]:
    """Yield the line and name of each import anywhere in a file. `from a import b` gives `a.b`."""
    for node in ast.walk(ast.parse(path.read_bytes())):
        if isinstance(node, ast.Import):
            yield from ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert not node.level, f"{path}:{node.lineno}: here, modules are imported by their full names"
            yield from ((node.lineno, f"{node.module}.{alias.name}") for alias in node.names)


def _wholes(name: str) -> Iterator[str]:
    """Yield a dotted name and its parents: `a.b.c`, `a.b` and `a`."""
    while name:
        yield name
        name = name.rpartition(".")[0]


def packages(core: Path, *plugins: Path) -> dict[Path, str]:
    """Map each file to its package. A module next to the core's packages (`raftkv_server/frontend/worker.py`) counts
    as one.

    The modules next to a plugin's packages count as one together, on which those packages depend. `__main__`, which
    nothing imports, may depend on all.
    """
    found = {path: ".".join(path.relative_to(core.parent).with_suffix("").parts[:2]) for path in core.rglob("*.py")}
    for tree in plugins:
        for path in tree.rglob("*.py"):
            whole = path.with_suffix("") if path.stem == "__main__" else path.parent
            found[path] = ".".join(whole.relative_to(tree.parent).parts)
    return found


def modules(tree: Path) -> dict[Path, str]:
    """Map each file to its own module."""
    return {
        path: ".".join(path.relative_to(tree.parent).with_suffix("").parts).removesuffix(".__init__")
        for path in tree.rglob("*.py")
    }


def circle(counted: Mapping[Path, str]) -> str:
    """Describe an import cycle between packages, with the imports that form it; "" if there is none."""
    names = set(counted.values())
    imports: dict[str, dict[str, set[str]]] = defaultdict(lambda: defaultdict(set))
    for path, package in counted.items():
        for line, name in _imported(path):
            there = next((each for each in _wholes(name) if each in names), package)
            if there != package:
                imports[package][there].add(f"{path.name}:{line}")
    try:
        TopologicalSorter(imports).prepare()
    except CycleError as error:
        steps = [
            f"{here} imports {there} ({', '.join(sorted(imports[here][there]))})"
            for there, here in pairwise(error.args[1])
        ]
        return f"packages import each other: {', '.join(reversed(steps))}"
    return ""


def test_no_packages_import_each_other() -> None:
    """A reader of a package needs to know only the packages below it."""
    assert circle(packages(ROOT / "raftkv_core", *ROOT.glob("plugins/*/raftkv_*"))) == ""


@pytest.mark.parametrize(
    "package",
    ["raftkv_transport_http_falcon", "raftkv_transport_etcd", "raftkv_storage_lmdb", "raftkv_consensus_pysyncobj"],
)
def test_no_modules_of_a_plugin_import_each_other(package: str) -> None:
    """This includes modules inside its packages, and imports for types only."""
    (tree,) = ROOT.glob(f"plugins/*/{package}")
    assert circle(modules(tree)) == ""


def test_a_circle_is_told_with_its_imports(tmp_path: Path) -> None:
    """This includes a cycle through a third package, or one that an import inside a function closes."""
    core = tmp_path / "core"
    for name, text in {
        "low/files.py": "import os",
        "node/server.py": "from core.low.files import os\nfrom core.socket import client",
        "socket/client.py": "def connect():\n    import core.worker",
        "worker.py": "from core import low, node",
    }.items():
        (core / name).parent.mkdir(parents=True, exist_ok=True)
        (core / name).write_text(text)
    told = circle(packages(core))
    assert "core.node imports core.socket (server.py:2)" in told
    assert "core.socket imports core.worker (client.py:2)" in told
    assert "core.worker imports core.node (worker.py:1)" in told
    assert "core.low" not in told


def test_what_is_shipped_imports_no_test_library() -> None:
    """Neither the core outside `raftkv_testing` nor a plugin imports pytest, Hypothesis or the suites."""
    shipped = [*(ROOT / "raftkv_core").rglob("*.py"), *ROOT.glob("plugins/*/raftkv_*/**/*.py")]
    assert len(shipped) > 100
    found = [
        f"{path.relative_to(ROOT)} imports {name}"
        for path in shipped
        if "testing" not in path.relative_to(ROOT).parts
        for _line, name in _imported(path)
        if any(name == library or name.startswith(f"{library}.") for library in FOR_TESTS)
    ]
    assert found == []


def test_interfaces_stand_on_the_ground() -> None:
    """They import nothing that implements them, so neither a plugin nor its type checker needs the core's insides."""
    ground = ("raftkv_core.errors", "raftkv_core.interfaces.", "raftkv_core.limits", "raftkv_core.values")
    modules = [*(ROOT / "raftkv_core/interfaces").glob("*.py"), ROOT / "raftkv_core/values.py"]
    names = {name for path in modules for _line, name in _imported(path) if name.startswith("raftkv_core")}
    assert "raftkv_core.values.Position" in names
    assert [name for name in names if not name.startswith(ground)] == []


def test_log_and_machine_need_no_engine_for_a_value() -> None:
    """Positions, entries and records are defined below them. The machine needs only the storage interface."""
    names = {
        name
        for part in ("log", "machine")
        for path in (ROOT / "raftkv_core" / part).glob("*.py")
        for _line, name in _imported(path)
        if name.startswith("raftkv_core.interfaces")
    }
    assert {name.rpartition(".")[0] for name in names} == {"raftkv_core.interfaces.storage"}


def test_simulated_parts_need_no_test_library() -> None:
    """Simulations and the consensus contract run where only the core is installed."""
    modules = [path.stem for path in (ROOT / "raftkv_testing").glob("*.py")]
    parts = [name for name in modules if not name.startswith((*SUITES, "__"))]
    assert {"consensus", "context", "network", "disk"} <= set(parts)
    program = (
        "import importlib, sys\n"
        "sys.modules.update(pytest=None, hypothesis=None)\n"
        f"for name in {parts}:\n"
        "    importlib.import_module('raftkv_testing.' + name)\n"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
