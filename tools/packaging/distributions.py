"""Describe the distributions of this repository, from their pyproject.toml files.

`raftkv` contains everything. `raftkv-client` has the client's modules alone, which `raftkv` has in another folder
(setup.py).
"""

from __future__ import annotations

import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

__all__ = ["Distribution", "client", "product"]


@dataclass(frozen=True)
class Distribution:
    """A folder with a pyproject.toml."""

    directory: Path
    version: str
    project: dict[str, Any]
    packages: dict[str, Path]
    """The installed packages with their folders, including nested packages."""

    @property
    def name(self) -> str:
        return str(self.project["name"])

    @property
    def roots(self) -> dict[str, Path]:
        """The top-level packages."""
        return {name: folder for name, folder in self.packages.items() if "." not in name}


def product(root: Path) -> Distribution:
    """Return the distribution `raftkv`."""
    return _read(root / "pyproject.toml")


def client(root: Path) -> Distribution:
    """Return the distribution of the client, for programs that use a remote store."""
    return _read(root / "raftkv_client" / "pyproject.toml")


def _read(path: Path) -> Distribution:
    values = tomllib.loads(path.read_text())
    setup = values["tool"]["setuptools"]
    if "find" in setup["packages"]:
        packages = {
            ".".join(init.parent.relative_to(path.parent / where).parts): init.parent
            for where in setup["packages"]["find"]["where"]
            for init in (path.parent / where).glob("raftkv_*/**/__init__.py")
        }
    else:
        packages = {name: path.parent.joinpath(*name.split(".")[1:]) for name in setup["packages"]}
    written = values["project"].get("version")  # in the older trees that benchmarks compare with
    version = written or (path.parent / setup["dynamic"]["version"]["file"]).read_text().strip()
    return Distribution(path.parent, version, values["project"], packages)
