"""`raftkv plugins new` writes projects that work. tests/packaging/test_outside_plugin.py runs it from a wheel."""

from __future__ import annotations

import errno
import json
import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import get_args

import pytest

from raftkv_core import __version__
from raftkv_core.interfaces.consensus import ConsensusCapability
from raftkv_server.cli.plugin_project import EXAMPLES, example_files
from tests.support.commands import said_here

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib


@pytest.fixture(autouse=True)
def in_an_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def new_project(kind: str, name: str) -> Path:
    done = said_here("plugins", "new", kind, name)
    assert done.returncode == 0, done.stderr
    [folder] = Path.cwd().iterdir()
    assert done.stdout.startswith(f"wrote {folder.name};")
    return folder


def run_installed(folder: Path, *arguments: str) -> None:
    """Run a module of Python in the project, with the metadata that `pip install -e` would give it."""
    project = tomllib.loads((folder / "pyproject.toml").read_text())["project"]
    [(name, module)] = project["entry-points"]["raftkv.v1"].items()
    info = folder / f"{project['name'].replace('-', '_')}-1.dist-info"
    info.mkdir(exist_ok=True)
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {project['name']}\nVersion: 1\n")
    (info / "entry_points.txt").write_text(f"[raftkv.v1]\n{name} = {module}\n")
    environ = {**os.environ, "PYTHONPATH": str(folder)}
    done = subprocess.run(
        [sys.executable, "-m", *arguments], cwd=folder, env=environ, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("kind", EXAMPLES)
def test_generated_project_uses_the_new_name_everywhere(kind: str) -> None:
    """Only the library `sqlite3` still has the example's name, and the configuration selects the new one."""
    folder = new_project(kind, "my-own")
    texts = {path.relative_to(folder).as_posix(): path.read_text() for path in folder.rglob("*.*")}
    assert len(texts) == len(example_files(kind))
    assert {"README.md", "pyproject.toml", "raftkv.toml", "tox.ini"} < set(texts)
    assert EXAMPLES[kind].rpartition("-")[2] not in str(texts).replace("sqlite3", "")
    assert "my-own" in tomllib.loads(texts["raftkv.toml"])[kind]["use"]
    project = tomllib.loads(texts["pyproject.toml"])["project"]
    assert (project["name"], project["dependencies"]) == (folder.name, [f"raftkv~={__version__}"])
    for path in folder.rglob("*.py"):
        compile(path.read_text(), path, "exec")


def test_readme_of_a_generated_consensus_plugin_lists_every_capability() -> None:
    """Its README has a row for each one, and says truly whether the engine claims it."""
    files = example_files("consensus")
    for capability in get_args(ConsensusCapability):
        is_claimed = f'"{capability}"' in files["raftkv_consensus_mine/__init__.py"]
        assert f"| `{capability}` | {'yes' if is_claimed else 'no'} |" in files["README.md"]


@pytest.mark.long
@pytest.mark.parametrize(("kind", "name"), [*((kind, "my-own_2") for kind in EXAMPLES), ("write-check", "test")])
def test_generated_project_passes_its_own_tests(kind: str, name: str) -> None:
    """The generated configuration is accepted too. The slow storage tests are left to the guide."""
    folder = new_project(kind, name)
    (folder / "tokens").write_text("secret")
    run_installed(folder, "raftkv_server.cli", "config", "check", "raftkv.toml")
    run_installed(folder, "pytest", "-x", "-p", "no:schemathesis", "-k", "not durable and not dictionary")


@pytest.mark.parametrize(
    ("kind", "name", "said"),
    [
        (
            "storge",
            "mine",
            "choose one of storage, consensus, transport, middleware, sign_in, write_check, service. "
            "Did you mean 'storage'?",
        ),
        ("service", "Mine", "lower-case letters and digits"),
        ("service", "2fa", "a letter first"),
        ("service", "../mine", "lower-case letters and digits"),
        ("service", "", "lower-case letters and digits"),
        ("service", "use", "and not 'use'"),
        ("service", "x" * 300, "more than 40 characters"),
        ("service", "class", "a keyword of Python; choose another name"),
        ("storage", "memory", "raftkv has a plugin of that name"),
        ("service", "core", "the module raftkv_core exists already"),
        ("transport", "stream", "StreamTransport is already a name"),
        ("write_check", "none", "None is already a name"),
    ],
    ids=lambda value: value[:12],
)
def test_bad_input_is_refused_before_anything_is_written(kind: str, name: str, said: str, tmp_path: Path) -> None:
    """The message says what is wrong."""
    done = said_here("plugins", "new", kind, name)
    assert (done.returncode, list(tmp_path.iterdir())) == (2, [])
    assert said in done.stderr


def test_plugins_new_command_rejects_the_json_option(tmp_path: Path) -> None:
    """They would have no effect."""
    assert (said_here("plugins", "--json", "new", "service", "mine").returncode, list(tmp_path.iterdir())) == (2, [])


def test_project_generator_does_not_modify_an_existing_directory() -> None:
    """A second run keeps the author's edits."""
    source = new_project("service", "mine") / "raftkv_mine.py"
    source.write_text("edited")
    done = said_here("plugins", "new", "service", "mine")
    assert (done.returncode, source.read_text()) == (2, "edited")
    assert "raftkv-mine exists and was not changed; move it away" in done.stderr


def test_full_disk_leaves_no_partial_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The command can simply be repeated."""

    def refuse(*_arguments: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(Path, "write_text", refuse)
    assert (said_here("plugins", "new", "service", "mine").returncode, list(tmp_path.iterdir())) == (1, [])


@pytest.mark.parametrize(
    ("origin", "requirement"),
    [
        ({"url": "file:///src/raftkv", "dir_info": {}}, " @ file:///src/raftkv"),
        (
            {"url": "https://git.example/raftkv", "vcs_info": {"vcs": "git", "commit_id": "0123"}},
            " @ git+https://git.example/raftkv@0123",
        ),
        ({}, f"=={__version__}"),
    ],
    ids=["folder", "git", "index"],
)
def test_generated_tox_ini_installs_raftkv_from_the_same_source_as_this_installation(
    origin: dict[str, object], requirement: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It asks an index for RaftKV only if this installation came from one."""
    installed = SimpleNamespace(read_text=lambda _name: json.dumps(origin))
    monkeypatch.setattr("raftkv_server.process.build_info.distribution", lambda _name: installed)
    assert f"\ndeps = raftkv[testing]{requirement}\n" in (new_project("service", "mine") / "tox.ini").read_text()
