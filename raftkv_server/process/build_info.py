"""Reports the source and the Git commit that RaftKV was installed from.

The commit distinguishes installations that have the same version. pip records the source and the commit next to the
package. An installation from a package index has neither, and one from a folder has no commit.
"""

from __future__ import annotations

import json
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, distribution
from typing import Any

__all__ = ["installed_commit", "installed_from"]


def installed_commit() -> str:
    """Return the first twelve digits of the git commit that RaftKV was installed from, or ""."""
    with suppress(KeyError):
        return str(_origin()["vcs_info"]["commit_id"])[:12]
    return ""


def installed_from() -> str:
    """Return the pip-compatible URL of the directory, wheel or commit that RaftKV was installed from, or ""."""
    origin = _origin()
    vcs = origin.get("vcs_info")
    if vcs:
        return f"{vcs['vcs']}+{origin['url']}@{vcs['commit_id']}"
    return str(origin.get("url", ""))


def _origin() -> Any:
    with suppress(PackageNotFoundError, ValueError):
        return json.loads(distribution("raftkv").read_text("direct_url.json") or "{}")
    return {}
