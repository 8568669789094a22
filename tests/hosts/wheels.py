"""Builds the wheels that the hosts install, and puts their dependencies into the hosts' image."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.hosts.lab import HERE, HOSTS_ROOT
from tests.support.old_code import released
from tools.docs.check import ROOT
from tools.sidecar import install

_FILES = ("Makefile", "pyproject.toml", "requirements.txt", "setup.py", "MANIFEST.in", "README.md", "LICENSE")


def copy_sources(folder: Path) -> None:
    """Copy what `make dist` needs."""
    install()
    for path in (*ROOT.glob("raftkv_*"), ROOT / "plugins", ROOT / "tools", ROOT / "constraints", ROOT / "charts"):
        shutil.copytree(path, folder / path.name, ignore=shutil.ignore_patterns("*.egg-info", "tests", "__pycache__"))
    shutil.copytree(ROOT / "docs/examples", folder / "docs/examples", ignore=shutil.ignore_patterns("*.egg-info"))
    for name in _FILES:
        shutil.copy(ROOT / name, folder)


def build_wheel(source: Path, into: Path) -> Path:
    options = ["--quiet", "--no-build-isolation", "--no-deps", f"--wheel-dir={into}"]
    subprocess.run([sys.executable, "-m", "pip", "wheel", *options, source], check=True)
    (wheel,) = into.glob("*.whl")
    return wheel


def build_released(source: Path, into: Path) -> tuple[str, ...]:
    """Build a wheel of the previous release's code. Returns the prefix with which this Python runs that code."""
    *_, path = released(source, "sidecar")
    lines = (source / "pyproject.toml").read_text().splitlines(keepends=True)
    kept = "".join(
        line for line in lines if not line.startswith(("readme", "license-files", 'raftkv = "raftkv_testing'))
    )
    (source / "pyproject.toml").write_text(kept.replace('"py.typed", ', '"py.typed", "bin/*", '))
    prepare_image("hosts.sh", build_wheel(source, into))
    return "env", path


def prepare_image(script: str, *wheels: Path) -> None:
    HOSTS_ROOT.mkdir(parents=True, exist_ok=True)
    command = ["flock", f"{HOSTS_ROOT}.lock", HERE / script, "image", *wheels]
    subprocess.run(command, env={**os.environ, "HOSTS_ROOT": str(HOSTS_ROOT)}, check=True)
