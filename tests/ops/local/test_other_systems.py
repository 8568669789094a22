"""Runs `test_any_system.py` with a Windows build of Python under Wine, and with an imitation of macOS."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from raftkv_testing.ports import free_http_port
from tools.packaging.constraints import NO_WHEELS
from tools.testing.interpreters import find_conda

pytestmark = [pytest.mark.install, pytest.mark.timeout(1_800)]
HERE = Path(__file__).parent
ROOT = HERE.parents[2]
VERSION = "3.12"
WITHOUT = "mscoree,mshtml,wbemprox,winedbg.exe="
"""Parts of Wine: two would ask for downloads, WMI crashes under `platform.uname`, and its debugger would wait."""
RANDOM_BYTES_LIBRARY = """LIBRARY bcryptprimitives.dll
EXPORTS
ProcessPrng = advapi32.SystemFunction036
"""
"""Defines a Windows library that Wine 8 lacks. Modules in Rust need it, such as pydantic's, which typer imports."""


def run(*words: object, folder: Path = ROOT, **environ: str) -> str:
    """All three streams are pipes, as Python under Wine cannot use every kind of file."""
    done = subprocess.run(
        [*map(str, words)], cwd=folder, env={**os.environ, **environ}, input=b"", capture_output=True, check=False
    )
    output = (done.stdout + done.stderr).decode(errors="replace")
    assert done.returncode == 0, output
    return output


def install(platform: str, target: Path, *what: object) -> None:
    """Install for another system. That fails if a dependency needs a compiler there."""
    run(
        *(sys.executable, "-m", "uv", "pip", "install", "--python", sys.executable, "--target", target),
        *("--python-platform", platform, "--python-version", VERSION, "--only-binary", ":all:", *NO_WHEELS),
        *("--constraint", f"constraints/py{VERSION}.txt", *what),
        UV_SYSTEM_CERTS="1",
    )


def build_random_bytes_library(folder: Path) -> None:
    """The library has no code: it forwards its one function to an older one that Wine has."""
    (folder / "exports.def").write_text(RANDOM_BYTES_LIBRARY)
    run("ld", "-m", "i386pep", "--shared", "--entry", "0", "-o", "bcryptprimitives.dll", "exports.def", folder=folder)


def run_tests(folder: Path, *python: object, **environ: str) -> str:
    shutil.copy(HERE / "test_any_system.py", folder)
    return run(
        *(*python, "-m", "pytest", "-p", "raftkv", "--tb=short", "--disable-warnings", "test_any_system.py"),
        folder=folder,
        PYTEST_DISABLE_PLUGIN_AUTOLOAD="1",
        TEST_HTTP_PORT=str(free_http_port(1)),
        **environ,
    )


@pytest.mark.needs("wine", "conda")
def test_package_works_on_windows(tmp_path: Path) -> None:
    """The package installs from a fresh clone, and works."""
    python, clone = tmp_path / "python", tmp_path / "clone"
    run(
        *(find_conda(os.environ), "create", "--yes", "--prefix", python, "--platform", "win-64"),
        *("--override-channels", "--channel", "conda-forge", f"python={VERSION}"),
    )
    shutil.copytree(ROOT, clone, ignore=shutil.ignore_patterns(".*", "bin", "build", "data", "tests", "*.egg-info"))
    run(sys.executable, "-m", "build", "--wheel", "--no-isolation", folder=clone)
    install("windows", python / "Lib/site-packages", *clone.glob("dist/*.whl"), "pytest")
    build_random_bytes_library(python)
    wine = {"WINEPREFIX": str(tmp_path / "wine"), "WINEDEBUG": "-all", "WINEDLLOVERRIDES": WITHOUT}
    try:
        assert "platform win32" in run_tests(
            tmp_path, "wine", python / "python.exe", PYTHONDONTWRITEBYTECODE="", **wine
        )
    finally:
        run("wineserver", "--wait", folder=tmp_path, **wine)


def test_package_works_without_calls_that_macos_lacks(tmp_path: Path) -> None:
    """The dependencies have wheels, and nothing uses a call that macOS lacks."""
    install("aarch64-apple-darwin", tmp_path / "unused", "--dry-run", "--requirements", "pyproject.toml")
    assert "platform darwin" in run_tests(tmp_path, sys.executable, PYTHONPATH=str(HERE / "as_macos"))
