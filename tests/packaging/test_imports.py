"""The import rules that import-linter cannot check. Its contracts, for the layers, are in `pyproject.toml`."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PUBLIC = re.findall(r"^\| \[`([\w.]+)`\]", (ROOT / "docs/public-api.md").read_text("utf-8"), re.MULTILINE)


def used_names(path: Path) -> Iterator[str]:
    """Yield the full name of everything that a file imports, or takes from an imported public module."""
    nodes = list(ast.walk(ast.parse(path.read_bytes())))
    imported = {}
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            yield from (prefix + alias.name for alias in node.names)
            imported |= {alias.asname or alias.name: prefix + alias.name for alias in node.names}
    for node in nodes:
        if isinstance(node, ast.Attribute) and (module := imported.get(dotted_name(node.value))) in PUBLIC:
            yield f"{module}.{node.attr}"


def dotted_name(node: ast.expr) -> str:
    """Return `a.b.c` for that expression; any other gives no valid name. `ast.unparse` is much slower."""
    if isinstance(node, ast.Attribute):
        return f"{dotted_name(node.value)}.{node.attr}"
    return node.id if isinstance(node, ast.Name) else ""


def test_plugins_and_examples_use_only_the_public_api() -> None:
    """An outsider could write each of them from docs/public-api.md. Each name that the page promises exists."""
    offered = {*PUBLIC}
    for module in map(import_module, PUBLIC):
        assert [name for name in module.__all__ if not hasattr(module, name)] == [], module
        offered |= {f"{module.__name__}.{name}" for name in module.__all__}
    sources = {
        path: own.name.replace("-", "_")
        for own in [*ROOT.glob("plugins/*/raftkv_*"), *ROOT.glob("docs/examples/raftkv-*")]
        for path in own.rglob("*.py")
    }
    assert len(sources) > 100
    private = [
        f"{path.relative_to(ROOT)} uses {name}"
        for path, own in sources.items()
        for name in used_names(path)
        if name.startswith("raftkv_") and name.partition(".")[0] != own and name not in offered
    ]
    assert private == []


def test_simulation_modules_import_without_pytest_or_hypothesis() -> None:
    """Simulations and the consensus contract run where neither pytest nor Hypothesis is installed."""
    kit = ROOT / "raftkv_testing"
    paths = [*kit.glob("*.py"), *kit.glob("simulation/*.py"), *kit.glob("consensus/*.py")]
    parts = [".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__") for path in paths]
    parts = [name for name in parts if name not in ("raftkv_testing.fixtures", "raftkv_testing.plugin")]
    program = f"import sys; sys.modules.update(pytest=None, hypothesis=None); import {', '.join(parts)}"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def test_no_test_module_is_imported() -> None:
    """What several test modules need is in a module beside them or in tests/support, so each can change alone."""
    statement = re.compile(r"^ *(?:from|import) (?:tests|plugins|\.)(?:[\w., ]|\([^)]*\))*", re.MULTILINE)
    paths = [*ROOT.glob("tests/**/*.py"), *ROOT.glob("plugins/*/tests/**/*.py")]
    assert len(paths) > 100
    assert [
        f"{path.relative_to(ROOT)}: {found}"
        for path in paths
        for found in statement.findall(path.read_text("utf-8"))
        if re.search(r"\btest_", found)
    ] == []
