"""Finds directories for temporary files on hosts where little is writable.

`tempfile` fails if none of its own candidates works; a service often has only XDG_RUNTIME_DIR or its data directory.
"""

from __future__ import annotations

import os
from pathlib import Path

__all__ = ["temporary_places"]

_NAMED: tuple[str, ...] = ("XDG_RUNTIME_DIR", "TMPDIR", "TEMP", "TMP")


def temporary_places(last: Path) -> list[str]:
    """Return writable directories for temporary files, best first.

    `last` is the fallback; if it does not exist yet, its closest existing parent counts instead.
    """
    named = [os.environ.get(name, "") for name in _NAMED]
    places = [place for place in named if place] + ["/tmp", "/var/tmp"]  # noqa: S108 - only for random names
    path = last.absolute()
    places.append(str(next(folder for folder in (path, *path.parents) if folder.is_dir())))
    return [place for place in dict.fromkeys(places) if os.access(place, os.W_OK | os.X_OK)]
