"""Every module that `*/modules.txt` lists for a release is still importable, through `_moved.py`."""

from __future__ import annotations

import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pluggy
import pytest

import raftkv_client
import raftkv_core
from raftkv_core._moved import MOVED, RENAMED
from tests.released.offered import OFFERED

MODULES = sorted({name for file in Path(__file__).parent.glob("*/modules.txt") for name in file.read_text().split()})


def python(*words: str, cwd: Path) -> str:
    done = subprocess.run(
        [sys.executable, "-W", "error", *words], capture_output=True, text=True, cwd=cwd, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_every_released_module_imports_without_a_warning(tmp_path: Path) -> None:
    """In a new process, so that no new path was imported before. The table has no other paths."""
    modules = [name for name in MODULES if not name.endswith("__main__")]
    python("-c", "\n".join(f"import {name}" for name in modules), cwd=tmp_path)
    assert {*MOVED, *raftkv_client._moved.MOVED} <= {*MODULES}


def test_old_client_module_paths_import_without_the_server_package(tmp_path: Path) -> None:
    """They give the same objects as the new ones, also as attributes of the package and to an old pickle."""
    (tmp_path / "raftkv_client").symlink_to(Path(raftkv_client.__file__).parent)
    code = """
import pickle, raftkv_client, raftkv_client.holding
from raftkv_client import turns
from raftkv_client.connections import idempotency, nodes
from raftkv_client.steps import leases
assert (raftkv_client.holding, turns, raftkv_client.nodes) == (leases, idempotency, nodes)
assert pickle.loads(b"craftkv_client.history\\nVersion\\n.") is raftkv_client.Version
"""
    python("-S", "-E", "-c", code, cwd=tmp_path)


@pytest.mark.parametrize("package", sorted({name.partition(".")[0] for name in MOVED}))
@pytest.mark.long
def test_old_module_path_works_as_the_first_import(tmp_path: Path, package: str) -> None:
    """Importing its package installs the table."""
    python("-c", f"import {next(name for name in MOVED if name.startswith(package))}", cwd=tmp_path)


def test_server_does_not_import_client_modules_by_unreleased_paths() -> None:
    """A separately installed client of the last release lacks the new paths."""
    root = Path(__file__).parents[2]
    unreleased = {*raftkv_client._moved.MOVED.values()} - {*MODULES}
    for file in (*root.glob("raftkv_*/**/*.py"), *root.glob("plugins/*/raftkv_*/**/*.py")):
        if not file.is_relative_to(root / "raftkv_client"):
            assert not unreleased.intersection(file.read_text(encoding="utf-8").split()), file


def test_concurrent_import_of_an_old_path_sees_all_names(tmp_path: Path) -> None:
    """It takes the module from `sys.modules` while the first thread still imports it."""
    code = """
import sys, raftkv_core._moved as moved
seen, load = [], moved.import_module
moved.import_module = lambda name: seen.append(sys.modules["raftkv_core.suggest"]) or load(name)
import raftkv_core.suggest
assert seen[0].did_you_mean is raftkv_core.suggest.did_you_mean
"""
    python("-c", code, cwd=tmp_path)


def test_public_names_are_the_same_objects_under_old_and_new_paths() -> None:
    """So `isinstance` and `except` work between old and new code."""
    checked = 0
    for section, lines in OFFERED.items():
        old = section.partition(" ")[2]
        for line in lines if section.startswith("python") and old in MOVED else ():
            name = line.replace("(", " ").replace(".", " ").split()[0]
            new = getattr(import_module(MOVED[old]), RENAMED.get(old, {}).get(name, name))
            assert getattr(import_module(old), name) is new, (old, name)
            checked += 1
    assert checked > 100


def test_modules_of_split_packages_are_importable_by_their_old_paths() -> None:
    """By `from package import module`, and as attributes."""
    from raftkv_core.builtin import plugin
    from raftkv_core.machine import commands, state

    assert (commands.__name__, state.__name__) == ("raftkv_core.commands", "raftkv_server.fsm.state")
    assert {"COMMANDS", "raftkv_register_storage", "raftkv_register_consensus"} <= {*dir(plugin)}
    manager = pluggy.PluginManager("raftkv")
    manager.register(plugin)  # the entry point `builtin` of a checkout that was installed before an update
    assert len(manager.get_hookcallers(plugin)) == 3
    with pytest.raises(ImportError):
        from raftkv_core.machine import nothing  # noqa: F401


@pytest.mark.parametrize("module", ["raftkv_core.cli", "raftkv_core.cli.__main__"])
@pytest.mark.long
def test_old_module_paths_run_with_python_m(tmp_path: Path, module: str) -> None:
    """Released plugins and scripts start processes with `python -m`."""
    assert raftkv_core.__version__ in python("-m", module, "version", cwd=tmp_path)


@pytest.mark.parametrize("new_too", [False, True])
@pytest.mark.long
def test_pytest_loads_the_test_kit_by_its_old_module_name(pytester: pytest.Pytester, new_too: bool) -> None:
    """Once, also beside the new name, and failures of the suites still show their values."""
    pytester.makeconftest(
        f"pytest_plugins = {['raftkv_core.testing.plugin', 'raftkv_testing.plugin'][: 1 + new_too]}"
    )
    pytester.makepyfile(
        """
        from raftkv_core.testing import storage_basics

        def test_it(pytestconfig):
            assert pytestconfig.pluginmanager.has_plugin("raftkv-contracts")
            assert "@pytest_ar" in vars(storage_basics)
        """
    )
    pytester.runpytest_subprocess("-W", "error", "-p", "no:schemathesis").assert_outcomes(passed=1)


@pytest.mark.parametrize(
    ("package", "module", "name"),
    [
        ("raftkv_core.claims", "layout", "Who"),
        ("raftkv_core.rights", "access", "Door"),
        ("raftkv_core.serving", "failures", "told"),
    ],
)
def test_renamed_object_is_importable_from_its_original_module(package: str, module: str, name: str) -> None:
    """Pickles and the imports that editors write name that module, not the package."""
    assert getattr(import_module(f"{package}.{module}"), name) is getattr(import_module(package), name)


def test_upgraded_client_cli_still_runs_the_commands_of_an_older_server(tmp_path: Path) -> None:
    """Upgrading only raftkv-client replaces the program `raftkv`, which must still run the server's commands."""
    (tmp_path / "raftkv_client").symlink_to(Path(raftkv_client.__file__).parent)
    (tmp_path / "raftkv_core").mkdir()
    (tmp_path / "raftkv_core/__init__.py").touch()
    (tmp_path / "raftkv_core/cli.py").write_text("def main():\n    print('the released server')\n    return 0\n")
    assert python("-S", "-E", "-m", "raftkv_client.cli", "serve", cwd=tmp_path) == "the released server\n"
