"""Lets a node run the code of a release. tests/released/README.md lists the archives."""

from __future__ import annotations

import shutil
import sys
from dataclasses import replace
from pathlib import Path

from tests.released.archives import unpack
from tests.released.versions import code_of
from tools.go.programs import build
from tools.sidecar import PROGRAM

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

THEN = "then"
"""The version that the released code reports here, because its real version may equal today's."""


def released(release: str, folder: Path, engine: str) -> tuple[str, ...]:
    """Return the command prefix that makes a node run the code of `release`, such as "0.1.9"."""
    unpack(code_of(release), folder)
    project = tomllib.loads((folder / "pyproject.toml").read_text())["project"]
    version = project.get("version") or (folder / "raftkv_client/VERSION").read_text().strip()
    with (folder / "raftkv_core/__init__.py").open("a") as package:
        package.write(f"__version__ = {THEN!r}\n")
    if not (folder / "raftkv_server").exists():  # a deployment starts `raftkv_server.cli`, once `raftkv_core.cli`
        (folder / "raftkv_server").mkdir()
        (folder / "raftkv_server/__init__.py").touch()
        shutil.copy(folder / "raftkv_core/cli/__main__.py", folder / "raftkv_server/cli.py")
    about = folder / "raftkv.dist-info"
    about.mkdir()
    (about / "METADATA").write_text(f"Metadata-Version: 2.1\nName: raftkv\nVersion: {version}\n")
    points = project["entry-points"]["raftkv.v1"]
    (about / "entry_points.txt").write_text(
        "[raftkv.v1]\n" + "".join(f"{each} = {points[each]}\n" for each in points)
    )
    if engine == "sidecar":
        plugin = folder / "plugins/consensus_sidecar_grpc"
        place = plugin / "raftkv_consensus_sidecar_grpc/bin/raftkv-sidecar"
        program = replace(PROGRAM, module=plugin / "sidecar", stamps={"main.version": version})
        place.parent.mkdir()
        place.symlink_to(build(program))
    packages = ":".join(map(str, [folder, *(folder / "plugins").iterdir()]))
    return ("env", f"--chdir={folder}", f"PYTHONPATH={packages}")
