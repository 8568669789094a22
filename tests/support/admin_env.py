"""Reads a cluster's admin.env as a shell does."""

from __future__ import annotations

import subprocess
from pathlib import Path


def read_admin_env(folder: Path, shell: str = "sh") -> dict[str, str]:
    said = subprocess.check_output([shell, "-ec", '. "$1"; env -0', shell, folder / "admin.env"], text=True)
    return dict(each.split("=", 1) for each in said.split("\0") if each.startswith(("RAFTKV_", "ETCDCTL_")))
