"""Keeps the debug records of RaftKV's dependencies out of the log.

Libraries quote what they handle at that level: `hpack` each header with its token, and gunicorn its settings. A
record is recognized by the file that logged it, so a plugin's records pass under any logger name.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator
from functools import cache
from importlib.metadata import Distribution, PackageNotFoundError, distribution
from pathlib import Path
from typing import Final

__all__ = ["DependencyDebugFilter"]

_NAME: Final = re.compile(r"[\w.-]+")
_IS_OPTIONAL: Final = re.compile(r";.*\bextra\b")
_LOGGING_LIBRARY: Final = "structlog"
"""Its records are those of its callers."""


class DependencyDebugFilter(logging.Filter):
    """Drops the records below INFO that a dependency logs. Creating the first filter reads the packages' metadata."""

    def __init__(self) -> None:
        super().__init__()
        _dependency_paths()

    def filter(self, record: logging.LogRecord) -> bool:
        return record.levelno >= logging.INFO or not _is_in_dependency(record.pathname)


@cache
def _is_in_dependency(file: str) -> bool:
    path = Path(file)
    return not _dependency_paths().isdisjoint([path, *path.parents])


@cache
def _dependency_paths() -> frozenset[Path]:
    """Return the top-level packages and modules of all that RaftKV and its extras require, directly or indirectly."""
    paths: set[Path] = set()
    visited = {"raftkv", _LOGGING_LIBRARY}
    requirements = list(distribution("raftkv").requires or ())
    while requirements:
        name = _name_of(requirements.pop())
        if name in visited:
            continue

        visited.add(name)

        try:
            dependency = distribution(name)
        except PackageNotFoundError:
            # The requirement belongs to an extra that is not installed, or to another platform.
            continue

        paths.update(_top_level_paths(dependency, name))
        requirements += [each for each in dependency.requires or () if not _IS_OPTIONAL.search(each)]

    return frozenset(paths)


def _name_of(requirement: str) -> str:
    return _NAME.findall(requirement)[0].lower().replace("-", "_")  # type: ignore[no-any-return]


def _top_level_paths(dependency: Distribution, name: str) -> Iterator[Path]:
    """Yield the dependency's packages and modules. Some system packages list no files, so their name must do."""
    top_level = {file.parts[0] for file in dependency.files or () if file.suffix == ".py"}
    for each in top_level or [name]:
        yield Path(str(dependency.locate_file(each)))
