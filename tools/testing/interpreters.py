"""Find the Python interpreters of this machine, including those that are not on PATH.

A test matrix that skips missing interpreters looks green but tests little. pyenv puts interpreters on PATH only while
they are activated, and leaves shims there that fail otherwise. So this runs each candidate and asks for its version.
Versions that the machine lacks come from conda-forge, into the user's cache folder.
"""

from __future__ import annotations

import os
import platform
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

__all__ = [
    "SUPPORTED",
    "Interpreter",
    "dotted",
    "fetch_interpreter",
    "find_conda",
    "find_interpreters",
    "this_interpreter",
]

SUPPORTED = ((3, 10), (3, 11), (3, 12), (3, 13), (3, 14), (3, 15))
"""Supported versions, oldest first."""

ASK = """
import platform, ssl, sys, zlib
print(sys.implementation.name, *sys.version_info[:2], platform.python_version(), sys.executable)
"""


class Interpreter(NamedTuple):
    """A working CPython. `release` is its full version, as text for users; `path` is the interpreter, not a shim."""

    version: tuple[int, int]
    release: str
    path: Path


def dotted(version: tuple[int, int]) -> str:
    """Format (3, 10) as 3.10."""
    return f"{version[0]}.{version[1]}"


def find_interpreters(environ: Mapping[str, str]) -> list[Interpreter]:
    """Return the supported interpreters of this machine, one for each version, oldest first. Those on PATH take
    precedence."""
    found: dict[tuple[int, int], Interpreter] = {}
    for directory in _directories(environ):
        for version in SUPPORTED:
            path = directory / f"python{dotted(version)}"
            if version not in found and os.access(path, os.X_OK) and (interpreter := _ask(path)):
                found.setdefault(interpreter.version, interpreter)
    return sorted(found.values())


def this_interpreter() -> Interpreter:
    """Return the interpreter of this process, which may be newer than all supported ones."""
    return Interpreter(sys.version_info[:2], platform.python_version(), Path(sys.executable))


def find_conda(environ: Mapping[str, str]) -> str | None:
    """Return a program on PATH that installs from conda-forge."""
    found = (shutil.which(name, path=environ.get("PATH", "")) for name in ("micromamba", "mamba", "conda"))
    return next(filter(None, found), None)


def fetch_interpreter(version: tuple[int, int], environ: Mapping[str, str]) -> Interpreter:
    """Return conda-forge's build of this version, and download it if the cache lacks it. Raises RuntimeError with the
    remedy if that fails."""
    cache = Path(environ.get("XDG_CACHE_HOME") or Path(environ.get("HOME") or Path.home()) / ".cache")
    prefix = cache / "raftkv-pythons" / dotted(version)
    path = prefix / "bin" / f"python{dotted(version)}"
    if found := _ask(path):
        return found
    if (conda := find_conda(environ)) is None:
        raise RuntimeError(f"Python {dotted(version)} is missing: install it, or micromamba to fetch it with")
    print(f"==> Downloading Python {dotted(version)} from conda-forge to {prefix}", flush=True)
    shutil.rmtree(prefix, ignore_errors=True)  # remove the remains of an interrupted download
    # The program retries a failed download by itself. With --quiet, micromamba would not say why it gave up.
    options = ["--yes", "--prefix", str(prefix), "--override-channels", "--channel", "conda-forge"]
    done = subprocess.run(  # noqa: S603 - our own command line
        [conda, "create", *options, f"python={dotted(version)}"],
        env=environ,
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode or (found := _ask(path)) is None:
        raise RuntimeError(f"{conda} could not fetch Python {dotted(version)}; install it yourself:\n{done.stderr}")
    return found


def _directories(environ: Mapping[str, str]) -> Iterator[Path]:
    for directory in environ.get("PATH", "").split(os.pathsep):
        if directory:
            yield Path(directory)
    home = Path(environ.get("HOME") or "/")
    pyenv = Path(environ.get("PYENV_ROOT") or home / ".pyenv")
    for versions in (pyenv / "versions", home / ".local/share/uv/python"):
        if os.access(versions, os.R_OK):  # after `su`, the variables may name another user's folders
            yield from sorted(versions.glob("*/bin"), reverse=True)


def _ask(path: Path) -> Interpreter | None:
    try:
        answer = subprocess.run(  # noqa: S603 - an interpreter's own name in a folder of interpreters
            [path, "-I", "-c", ASK], capture_output=True, text=True, timeout=30, check=True
        )
    except (OSError, subprocess.SubprocessError):
        return None
    name, major, minor, release, executable = answer.stdout.strip().split(" ", 4)
    if name != "cpython" or (int(major), int(minor)) not in SUPPORTED:
        return None
    return Interpreter((int(major), int(minor)), release, Path(executable))
