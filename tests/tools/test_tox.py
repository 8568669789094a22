"""No test drops out of the matrix unnoticed, and tox is adapted to the machine."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from configparser import ConfigParser
from pathlib import Path

import pytest

from tests.support.plugin_matrix import read_engine_pairs
from tools.testing.interpreters import SUPPORTED

ROOT = Path(__file__).resolve().parents[2]
TOX_INI = ConfigParser(interpolation=None)
TOX_INI.read(ROOT / "tox.ini")


def run_tox(*arguments: str, **environ: str) -> subprocess.CompletedProcess[str]:
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("TOX")}
    command = [sys.executable, "-m", "tox", *arguments]
    return subprocess.run(command, cwd=ROOT, env=inherited | environ, capture_output=True, text=True, check=False)


def list_environments(*options: str) -> set[str]:
    done = run_tox("list", "--no-desc", *options)
    assert done.returncode == 0, done.stdout + done.stderr
    return set(done.stdout.split())


def test_each_engine_of_the_matrix_selects_its_own_tests() -> None:
    """Without its line in `set_env`, the environments of a new engine would test the default engine."""
    lines = TOX_INI["testenv"]["set_env"].splitlines()
    for storage, consensus in read_engine_pairs():
        assert f"{storage}: STORAGE = {storage}" in lines
        assert f"{consensus}: CONSENSUS = {consensus}" in lines


def test_label_matrix_has_all_pairs_of_engines() -> None:
    """tox cannot refer to `env_list` in a label, so a new engine could be missing from `make matrix`."""
    assert f"matrix = {TOX_INI['tox']['env_list']}," in TOX_INI["tox"]["labels"]


def test_each_file_with_install_tests_has_an_environment() -> None:
    """The suites leave out the tests marked `install`, so a command in tox.ini must name their path."""
    commands = re.findall(r"-m install \{posargs:([^}]*)\}", (ROOT / "tox.ini").read_text())
    covered = {ROOT / word for command in commands for word in re.sub(r"--ignore \S+", "", command).split()}
    files = [*ROOT.glob("tests/**/*.py"), *ROOT.glob("plugins/*/tests/**/*.py")]
    marked = [file for file in files if re.search(rb"pytest\.mark\.install\b", file.read_bytes())]
    assert marked
    assert [file for file in marked if covered.isdisjoint([file, *file.parents])] == []


@pytest.mark.long
def test_matrix_has_every_environment_and_every_python() -> None:
    """Only those are left out whose tests another environment runs too."""
    matrix = list_environments("-m", "matrix")
    others = {name for name in list_environments() - matrix if not name.endswith("-quick")}
    assert others == {"py315-rest", "py310-restart", "py315-restart", "faults", "simulation", "fuzz", "portable"}
    pythons = {name.partition("-")[0] for name in matrix}
    assert pythons >= {f"py{major}{minor}" for major, minor in SUPPORTED}


@pytest.mark.long
def test_missing_python_fails_with_a_remedy(tmp_path: Path) -> None:
    """tox would otherwise skip the environment, and could report success."""
    version = next(each for each in SUPPORTED if each != sys.version_info[:2])
    nowhere = dict.fromkeys(("PATH", "HOME", "PYENV_ROOT", "XDG_CACHE_HOME"), str(tmp_path))
    environment = "py{}{}-restart".format(*version)
    done = run_tox("run", "-e", environment, "--runner", "virtualenv", "--workdir", str(tmp_path), **nowhere)
    assert done.returncode != 0
    assert "is missing: install it, or micromamba" in done.stdout
    assert f"{environment}: FAIL" in done.stdout


@pytest.mark.long
@pytest.mark.parametrize("colour", ["no", "yes"])
def test_skipped_tests_are_listed_below_the_summary(tmp_path: Path, colour: str) -> None:
    """An environment whose only test was skipped passes, but the last line gives the reason."""
    test_file = tmp_path / "test_it.py"
    test_file.write_text("import pytest\ndef test_it(): pytest.skip('needs Helm')")
    command = shlex.join([sys.executable, "-m", "pytest", "-rs", f"--color={colour}", str(test_file)])
    overrides = ["-x", f"testenv:go.commands={command}", "-x", "testenv:go.allowlist_externals=*"]
    done = run_tox("run", "-e", "go", "--workdir", str(tmp_path / "tox"), *overrides)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.splitlines()[-1] == "  go: 1 skipped: needs Helm"


@pytest.mark.long
def test_pip_installs_if_uv_reaches_no_index(tmp_path: Path) -> None:
    """The environment `go` has no packages, so creating it needs no network."""
    done = run_tox("run", "-e", "go", "--notest", "--workdir", str(tmp_path), UV_OFFLINE="1")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "installing with pip" in done.stdout
    assert (tmp_path / "go/bin/pip").exists()
