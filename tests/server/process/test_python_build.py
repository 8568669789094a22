"""An optimised Python build is recognised, wherever it comes from."""

from __future__ import annotations

import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from raftkv_server.process import python_build
from raftkv_server.process.python_build import PythonBuild, this_python

ROOT = Path(__file__).resolve().parents[3]
GCC = {"PGO_PROF_GEN_FLAG": "-fprofile-generate", "PGO_PROF_USE_FLAG": "-fprofile-use -fprofile-correction"}
PLAIN = "-std=c11 -Wextra -fvisibility=hidden -I./Include/internal"


@pytest.mark.parametrize(
    ("noted", "optimised"),
    [
        ({**GCC, "CONFIG_ARGS": "'--enable-shared' 'LIBS=-L/usr/lib'"}, False),
        ({**GCC, "CONFIG_ARGS": "'--enable-optimizations' '--enable-shared' '--with-lto' '--with-ensurepip'"}, True),
        ({**GCC, "CONFIG_ARGS": "", "PY_CFLAGS_NODIST": f"{PLAIN} {GCC['PGO_PROF_USE_FLAG']}"}, True),
        ({**GCC, "CONFIG_ARGS": "'--enable-shared' '--prefix=/usr'", "PGO_PROF_USE_FLAG": ""}, True),
        ({"CONFIG_ARGS": "'CC=tcc'", "PGO_PROF_GEN_FLAG": "", "PGO_PROF_USE_FLAG": ""}, False),
        ({}, False),
    ],
    ids=["pyenv", "official image", "make profile-opt", "Debian", "a compiler that cannot", "nothing noted"],
)
def test_optimized_build_is_detected_from_sysconfig(
    noted: dict[str, str], optimised: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The cases copy the builds' `sysconfig` values; uv and conda use the same option as the official image."""
    monkeypatch.setattr(sysconfig, "get_config_vars", lambda: {"PY_CFLAGS_NODIST": PLAIN, **noted})
    assert this_python().optimised == optimised


def test_build_check_runs_without_dependencies() -> None:
    """`make` checks each interpreter that it finds by the exit status."""
    done = subprocess.run([sys.executable, "-I", "-S", python_build.__file__], capture_output=True, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (int(not this_python().optimised), b"", b"")


def test_build_description_is_short() -> None:
    """The description of a build takes a few words."""
    assert str(PythonBuild("3.13.5", True)) == "Python 3.13.5, optimised build"
    assert str(PythonBuild("3.13.5", False)) == "Python 3.13.5, unoptimised build"


def test_every_benchmark_prints_its_python_build() -> None:
    """Figures of different builds cannot be compared."""
    sources = {path.name: path.read_text("utf-8") for path in (ROOT / "benchmarks").glob("*.py")}
    programs = {name for name, source in sources.items() if "def main(" in source}
    assert programs == {name for name, source in sources.items() if "this_python()" in source}
