"""Locate the sidecar's Go binary: in the wheel, or where it was built from source."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

from raftkv_core.errors import ConfigError

__all__ = ["REMEDY", "find_program", "provide_program"]

_PACKAGE: Final = Path(__file__).parent
_CLONE: Final = _PACKAGE.parents[2]
_SOURCES: Final = next(
    (tree for tree in (_PACKAGE / "source", _CLONE) if (tree / "tools" / "sidecar.py").is_file()), None
)
"""The sources to build the program from, in a clone or a wheel without the program. None if the wheel has it."""

_BUILT_IN: Final = _SOURCES / "plugins" / "consensus_sidecar_grpc" / _PACKAGE.name if _SOURCES else _PACKAGE
PACKED: Final = _BUILT_IN / "bin" / "raftkv-sidecar"
"""Path of the program in a wheel, and of a program built here."""

REMEDY: Final = (
    "To build it: make sidecar"
    if _SOURCES == _CLONE
    else f"To build it: cd {_SOURCES} && {sys.executable} -m tools.sidecar"
    if _SOURCES
    else "Install raftkv again: a wheel for this machine, or from its sources"
)
"""The remedy for a program that is missing or does not match."""


def provide_program(program_file: str) -> None:
    """Build the sidecar binary if its sources are here and have changed.

    The build takes a minute or two and shows progress on standard error. Raises ConfigError as `find_program` does.
    """
    if not program_file and _SOURCES is not None:
        subprocess.run(
            [sys.executable, "-m", "tools.sidecar", "--optional"],
            cwd=_SOURCES,
            env={**os.environ, "PYTHONPATH": str(_SOURCES)},
            check=False,
        )
    find_program(program_file)


def find_program(program_file: str) -> Path:
    """Return the path of the sidecar executable: the configured `program_file`, or the bundled one if that is empty.

    Raises ConfigError, with the remedy, if it is missing or not executable.
    """
    path = Path(program_file) if program_file else PACKED
    if not path.is_file():
        if program_file:
            raise ConfigError(
                f"[consensus.sidecar] program_file {path} does not exist; leave it empty to use the program that "
                "came with the package"
            )
        can_be_built_here = _SOURCES is not None
        build_hint = "; the first start of a node builds it, with Go" if can_be_built_here else ""
        raise ConfigError(f"the sidecar binary {path} is missing{build_hint}. {REMEDY}")

    if not os.access(path, os.X_OK):
        raise ConfigError(f"the sidecar binary {path} is not executable: chmod +x {path}")
    return path
