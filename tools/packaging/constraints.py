"""Choose the versions that every installation uses: one file of pins per interpreter. Run it with `make constraints`.

The newest releases of some dependencies differ between interpreters, so one file for all would hold back the new
interpreters or break the old ones. Only releases with wheels are chosen, as a fresh machine has no compiler. A pin is
just `name==version`, so the files work with any package index.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

from tools.testing.interpreters import SUPPORTED, dotted

__all__ = ["NO_WHEELS", "resolve"]

ROOT = Path(__file__).resolve().parents[2]
DIRECTORY = ROOT / "constraints"
HEADER = "# Chosen by `make constraints`; not edited by hand.\n"
NO_WHEELS = ("--no-binary", "pysyncobj")
"""Packages in pure Python without wheels; they are built during installation."""
PIN = re.compile(r"[a-z0-9][a-z0-9._-]*==[0-9][0-9a-z.+!-]*")


def resolve(version: str) -> list[str]:
    """Return the pins for one interpreter, which need not be installed here."""
    command = [
        *(sys.executable, "-m", "uv", "pip", "compile", "--quiet", "--upgrade"),
        *("--python-version", version, "--only-binary", ":all:", *NO_WHEELS),
        *("--no-annotate", "--no-header", "--extra", "testing", "--group", "dev"),
        *("--group", "docs", "--group", "fuzz", "pyproject.toml"),
    ]
    environ = {**os.environ, "UV_PYTHON_DOWNLOADS": "never"}
    output = subprocess.run(  # noqa: S603 - our own command line
        command, cwd=ROOT, env=environ, stdout=subprocess.PIPE, text=True, check=True
    ).stdout
    lines = [line for line in output.splitlines() if line and not line.startswith("#")]
    for line in lines:
        if not PIN.fullmatch(line):
            raise SystemExit(f"error: Python {version}: '{line}' is not a plain pin (name==version)")
    return lines


def main() -> None:
    """Write all files. If one resolution fails, keep the old files."""
    pins = {}
    for version in map(dotted, SUPPORTED):
        pins[version] = resolve(version)
        print(f"Python {version}: {len(pins[version])} packages", flush=True)
    DIRECTORY.mkdir(exist_ok=True)
    for version, lines in pins.items():
        (DIRECTORY / f"py{version}.txt").write_text(HEADER + "\n".join(lines) + "\n")


if __name__ == "__main__":
    main()
