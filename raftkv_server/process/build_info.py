"""The installed commit, which distinguishes installations from a git URL that have the same version.

pip records it next to the package. Installations from an index or a folder have none.
"""

from __future__ import annotations

import json
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, distribution

__all__ = ["installed_commit"]


def installed_commit() -> str:
    """Return the first twelve digits of the commit, or ""."""
    with suppress(PackageNotFoundError, ValueError, KeyError):
        origin = json.loads(distribution("raftkv").read_text("direct_url.json") or "{}")
        return str(origin["vcs_info"]["commit_id"])[:12]
    return ""
