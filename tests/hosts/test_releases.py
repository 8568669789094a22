"""When a host gets a new environment, and when not."""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.hosts.lab import MARKS, Lab
from tests.hosts.wheels import build_wheel, copy_sources

pytestmark = MARKS


def test_equal_sources_give_equal_wheels(wheel: Path, tmp_path: Path) -> None:
    """Another admin builds later, in another folder and with other modes of files."""
    copy_sources(tmp_path)
    subprocess.run(["chmod", "-R", "go=", tmp_path], check=True)
    subprocess.run(["cmp", wheel, build_wheel(tmp_path, tmp_path / "dist")], check=True)


def test_virtualenv_is_rebuilt_after_a_python_change(lab: Lab) -> None:
    """That needs no --wheel, and the data stays."""
    lab.hosts("up 1")
    lab.run("raftkv init mycluster --hosts kv1.example.org")
    lab.deploy("--wheel dist")
    lab.run("raftkv put a kept")
    lab.on(1, "cd /opt/raftkv/lib; mv python3.11 python3.10")
    assert "its Python has changed" in lab.deploy()
    assert lab.run("raftkv get a").strip() == "kept"
    assert lab.deploy("--wheel dist").count("up to date") == 2
