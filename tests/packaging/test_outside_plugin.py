"""An outside plugin, from the first line of the guide to a node that runs on it, offline and as a user installs it.

The guide's reader has an empty folder, a clone in ~/raftkv, and an index that can be reached: here those are copies
of what the guide uses, and a folder of wheels.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from raftkv_testing.deployment import Deployment
from tools.docs import terminals as doc_terminals
from tools.docs.examples import Reader, blocks
from tools.packaging.constraints import NO_WHEELS
from tools.packaging.distributions import product

ROOT = Path(__file__).resolve().parents[2]
GUIDE = [ROOT / "docs/extend" / page for page in ("plugins.md", "engines.md", "transports.md")]

pytestmark = [pytest.mark.install, pytest.mark.timeout(1200)]

CLONED = (
    *("pyproject.toml", "setup.py", "README.md", "LICENSE"),
    *("raftkv_client", "raftkv_core", "raftkv_ops", "raftkv_server", "raftkv_testing"),
    *("plugins", "tools", "constraints", "docs/examples"),
)


@pytest.fixture(scope="module")
def wheels(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Wheels of the guide's dependencies, so that `pip install` needs no index."""
    folder = tmp_path_factory.mktemp("wheels")
    project = product(ROOT).project
    wanted = [*project["dependencies"], *project["optional-dependencies"]["testing"], "setuptools>=77", "aiohttp"]
    pins = ROOT / f"constraints/py{sys.version_info[0]}.{sys.version_info[1]}.txt"
    command = [sys.executable, "-m", "pip", "wheel", "--quiet", "--only-binary", ":all:", *NO_WHEELS]
    options = ["--no-build-isolation", "--constraint", str(pins), "--wheel-dir", str(folder)]
    subprocess.run([*command, *options, *wanted], check=True)
    return folder


@pytest.fixture(scope="module")
def followed(wheels: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The reader's folder after the whole guide. Every command is run, and its output checked."""
    home = tmp_path_factory.mktemp("home")
    for name in CLONED:
        source, target = ROOT / name, home / "raftkv" / name
        target.parent.mkdir(parents=True, exist_ok=True)
        if source.is_dir():
            shutil.copytree(source, target, ignore=shutil.ignore_patterns("__pycache__", "*.egg-info", "build"))
        else:
            shutil.copy(source, target)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PIP_NO_INDEX", "1")
        patch.setenv("PIP_FIND_LINKS", str(wheels))
        patch.setenv("PIP_NO_COMPILE", "1")  # modules are compiled on import instead
        for variable in ("PIP_BUILD_CONSTRAINT", "PIP_CONSTRAINT", "PYTHONPATH"):
            patch.delenv(variable, raising=False)
        patch.setattr(doc_terminals, "DEADLINE_S", 900.0)  # it installs things, and runs the whole kit
        with Reader(home) as reader:
            for config in home.glob("raftkv/docs/examples/**/*.toml"):  # ports move like those in the commands
                config.write_text(reader.ports.real(config.read_text("utf-8")), "utf-8")
            for page in GUIDE:
                reader.follow(page)
    return home


def test_example_storage_keeps_writes_through_kills(
    followed: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that is configured with `use = "sqlite"` survives kill -9 of all its processes, and stops in order."""
    monkeypatch.setattr(sys, "executable", str(followed / "venv/bin/python"))  # the node runs on this interpreter
    monkeypatch.chdir(tmp_path)
    node = Deployment(tmp_path / "node", storage="sqlite", extra="[storage.sqlite]\ncache_bytes = 1_048_576")
    with node.started():
        assert node.status()["storage"] == "sqlite"
        assert node.request("PUT", "/v1/kv/greeting", b"survives").status in {200, 201, 204}
        assert node.request("GET", "/v1/kv/greeting").body == b"survives"
        node.kill("supervisor")
    with node.started():
        assert node.request("GET", "/v1/kv/greeting").body == b"survives"
        assert node.stop() == 0


def test_generated_plugin_project_installs_raftkv_from_the_clone(followed: Path) -> None:
    """Its tox.ini names the clone that the reader installed."""
    tox = (followed / "raftkv-change-window/tox.ini").read_text("utf-8")
    assert f"deps = raftkv[testing] @ {(followed / 'raftkv').as_uri()}\n" in tox


def test_every_command_of_the_guide_is_run() -> None:
    """Every command of it was typed above: a page that is followed to the letter has no exceptions."""
    examples = [block for page in GUIDE for block in blocks(page)]
    assert len([block for block in examples if block.language == "console"]) > 10
    assert not [block.line for block in examples if block.mark == "not run"]
