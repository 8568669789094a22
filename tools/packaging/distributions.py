"""Describe the distributions of this repository, from their pyproject.toml files.

`raftkv` contains the packages of all plugins. Each plugin's own distribution is empty and depends on `raftkv`. The
client's distribution has the same modules that `raftkv` contains under other names (setup.py).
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

__all__ = ["Distribution", "client", "distributions"]


@dataclass(frozen=True)
class Distribution:
    """A folder with a pyproject.toml."""

    directory: Path
    project: dict[str, Any]
    packages: dict[str, Path]
    """The installed packages with their folders, including nested packages."""

    @property
    def name(self) -> str:
        return str(self.project["name"])

    @property
    def version(self) -> str:
        return str(self.project["version"])

    @property
    def roots(self) -> dict[str, Path]:
        """The top-level packages."""
        return {name: folder for name, folder in self.packages.items() if "." not in name}


def distributions(root: Path) -> list[Distribution]:
    """Return the product's distribution, then those of the plugins by name."""
    return [_read(path) for path in (root / "pyproject.toml", *sorted(root.glob("plugins/*/pyproject.toml")))]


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
        packages = {name: _folder(path.parent, name, setup.get("package-dir", {})) for name in setup["packages"]}
    return Distribution(path.parent, values["project"], packages)


def _folder(directory: Path, package: str, mapped: dict[str, str]) -> Path:
    root, *within = package.split(".")
    return directory.joinpath(mapped.get(root, root), *within)
