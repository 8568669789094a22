"""The storage template's tox.ini runs the engine with each consensus engine, as the plugin guide shows."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tools.docs.check import ROOT

TEMPLATE = ROOT / "docs/examples/raftkv-storage-sqlite"


@pytest.mark.long
@pytest.mark.parametrize("consensus", ["solo", "pysyncobj", "sidecar"])
def test_template_tox_environments_pass_on_real_nodes(consensus: str, tmp_path: Path) -> None:
    """Each environment passes on nodes with its own consensus engine. It uses this Python's packages."""
    project = shutil.copytree(TEMPLATE, tmp_path / "project")
    command = [sys.executable, "-m", "tox", "run", "-e", f"nodes-{consensus}", "--skip-pkg-install"]
    command += ["-x", "testenv.deps=", "-x", "testenv.allowlist_externals=pytest"]
    command += ["--", "--basetemp", str(tmp_path / "nodes")]
    environ = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    environ["TOX_WORK_DIR"] = str(tmp_path / "tox")  # an outer tox has set its own
    done = subprocess.run(command, cwd=project, env=environ, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert f'use = "{consensus}"' in next(tmp_path.glob("nodes/*/node1/raftkv.toml")).read_text()
