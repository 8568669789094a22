"""Build the wheels of `raftkv`, one for each architecture, and the Helm chart into dist/: `make dist`.

The wheels differ only in the sidecar's program, which Go cross-compiles.
"""

from __future__ import annotations

import argparse
import os
import platform
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

from tools.go.programs import ROOT, build
from tools.packaging.chart import package
from tools.packaging.dependencies import collect
from tools.sidecar import PROGRAM, install

__all__ = ["programs"]

GOARCHS = {"aarch64": "arm64", "x86_64": "amd64"}
"""Go's architecture names, keyed by the output of `uname -m`."""


def programs() -> dict[str, Path]:
    """Return the sidecar's program for each architecture, and for this machine's.

    Raises RuntimeError if a build fails.
    """
    here = {platform.machine(): install()}
    return here | {name: build(replace(PROGRAM, goarch=GOARCHS[name])) for name in GOARCHS.keys() - here.keys()}


def main() -> None:
    parser = argparse.ArgumentParser(prog="make dist")
    parser.add_argument(
        "--python",
        nargs="+",
        default=[],
        choices=sorted(path.stem.removeprefix("py") for path in ROOT.glob("constraints/py*.txt")),
        help="add all dependencies for hosts with these Pythons, which then need no package index",
    )
    pythons = parser.parse_args().python
    built, dist = programs(), ROOT / "dist"
    for old in (*dist.glob("raftkv-*.whl"), *dist.glob("raftkv-*.tgz")):
        old.unlink()
    if (dependencies := dist / "dependencies").exists():
        shutil.rmtree(dependencies)
    for processor, program in built.items():
        subprocess.run(  # noqa: S603 - our own command line
            [
                *(sys.executable, "-m", "pip", "wheel", "--quiet", "--disable-pip-version-check"),
                *("--no-build-isolation", "--no-deps", "--wheel-dir", dist),
                *(f"--config-settings=--build-option=--plat-name=linux_{processor}", ROOT),
            ],
            env={**os.environ, "SIDECAR_PROGRAM": str(program)},
            check=True,
        )
        for python in pythons:
            print(f"==> Collecting the dependencies for Python {python} on {processor}", flush=True)
            collect(next(dist.glob(f"raftkv-*_{processor}.whl")), python, processor, dependencies)
    for path in (*sorted(dist.glob("raftkv-*.whl")), package(ROOT, dist)):
        print(path.relative_to(ROOT))


if __name__ == "__main__":
    try:
        main()
    except (RuntimeError, subprocess.CalledProcessError) as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit("interrupted")
