"""Collects the pinned wheels of all that `raftkv` needs on a host, for hosts without a package index.

pip evaluates environment markers by the Python that runs it, even if it downloads for another. So this module follows
the requirements itself.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import zipfile
from collections.abc import Collection, Iterator
from importlib.metadata import PathDistribution
from pathlib import Path
from tempfile import TemporaryDirectory

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tools.go.programs import ROOT

__all__ = ["collect"]

EXTRAS = ("jwt", "schema", "backup", "opentelemetry")
"""The extras that install.sh installs."""
ONLY_SOURCES = {"pysyncobj"}
"""Dependencies in pure Python that are published without a wheel."""
GLIBC_MINOR = 28
"""Hosts need this glibc 2 or a newer one, as Debian 10 and RHEL 8 have."""


def collect(wheel: Path, python: str, processor: str, into: Path) -> None:
    """Add the wheels for one kind of host. Raises CalledProcessError."""
    host = {"python_version": python, "python_full_version": f"{python}.0", "platform_machine": processor}
    platforms = ["manylinux2014", *(f"manylinux_2_{minor}" for minor in range(17, GLIBC_MINOR + 1))]
    download = ["download", f"--python-version={python}", "--only-binary=:all:"]
    download += [f"--platform={each}_{processor}" for each in platforms]
    common = [
        "--quiet",
        "--disable-pip-version-check",
        "--no-deps",
        f"--constraint={ROOT}/constraints/py{python}.txt",
    ]
    wanted, seen = set(_requirements(wheel, EXTRAS, host)), set[tuple[str, str]]()
    into.mkdir(exist_ok=True)
    while names := {name for name, _extra in wanted - seen}:
        seen |= wanted
        with TemporaryDirectory() as folder:
            for words, some in (download, names - ONLY_SOURCES), (["wheel"], names & ONLY_SOURCES):
                if some:
                    subprocess.run([sys.executable, "-m", "pip", *words, *common, *some], cwd=folder, check=True)  # noqa: S603
            for path in Path(folder).glob("*.whl"):
                own = canonicalize_name(path.name.partition("-")[0])
                wanted.update(_requirements(path, [extra for name, extra in seen if name == own], host))
                shutil.copy(path, into)


def _requirements(wheel: Path, extras: Collection[str], host: dict[str, str]) -> Iterator[tuple[str, str]]:
    """Yield the name of each distribution that the wheel needs there, with "" and with each of its wanted extras."""
    with zipfile.ZipFile(wheel) as archive:
        (info,) = (each for each in zipfile.Path(archive).iterdir() if each.name.endswith(".dist-info"))
        lines = PathDistribution(info).requires or ()
    for each in map(Requirement, lines):
        if not each.marker or any(each.marker.evaluate({**host, "extra": extra}) for extra in extras):
            yield from ((canonicalize_name(each.name), extra) for extra in ("", *each.extras))
