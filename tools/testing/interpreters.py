"""Find the Python interpreters of this machine, including those that are not on PATH.

A test matrix that skips missing interpreters looks green but tests little. pyenv puts interpreters on PATH only while
they are activated, and leaves shims there that fail otherwise. So this runs each candidate and asks for its version.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

__all__ = ["SUPPORTED", "Interpreter", "dotted", "find_interpreters"]

SUPPORTED = ((3, 10), (3, 11), (3, 12), (3, 13), (3, 14))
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
            if version not in found and path.is_file() and (interpreter := _ask(path)):
                found.setdefault(interpreter.version, interpreter)
    return sorted(found.values())


def _directories(environ: Mapping[str, str]) -> Iterator[Path]:
    for directory in environ.get("PATH", "").split(os.pathsep):
        if directory:
            yield Path(directory)
    home = Path(environ.get("HOME") or "/")
    pyenv = Path(environ.get("PYENV_ROOT") or home / ".pyenv")
    yield from sorted(pyenv.glob("versions/*/bin"), reverse=True)
    yield from sorted(home.glob(".local/share/uv/python/*/bin"), reverse=True)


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
