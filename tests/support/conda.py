"""Programs from conda-forge, installed once into the user's cache."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

from tools.go.programs import BUILT
from tools.testing.interpreters import find_conda


def conda_programs(*packages: str) -> Path:
    """Return the folder with their programs. The test needs the mark `needs("conda")`."""
    prefix = BUILT / "conda" / "+".join(packages)
    if not (prefix / "complete").exists():
        shutil.rmtree(prefix, ignore_errors=True)
        options = ["--yes", "--quiet", "--prefix", prefix, "--override-channels", "--channel", "conda-forge"]
        subprocess.run([find_conda(os.environ), "create", *options, *packages], check=True)
        (prefix / "complete").touch()
    return prefix / "bin"
