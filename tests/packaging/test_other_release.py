"""A client and a server of different releases in one environment are refused, with the upgrade step."""

from __future__ import annotations

import os
import subprocess
import sys
from importlib import metadata

import pytest

from raftkv_client import Client
from tools.docs.check import ROOT

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib


@pytest.mark.parametrize("version", ["0.1.12", None], ids=["previous release", "without a version file"])
@pytest.mark.parametrize(
    "arguments",
    [["-m", "raftkv_server.cli", "version"], ["-c", "import raftkv_ops.local.stores"]],
    ids=["cli", "store"],
)
def test_server_refuses_a_client_of_another_release(tmp_path, version, arguments):
    (tmp_path / "raftkv_client").mkdir()
    (tmp_path / "raftkv_client/__init__.py").touch()
    if version:
        (tmp_path / "raftkv_client/VERSION").write_text(version)
    environ = {**os.environ, "PYTHONPATH": str(tmp_path)}
    ended = subprocess.run(
        [sys.executable, *arguments], cwd=tmp_path, env=environ, capture_output=True, text=True, check=False
    )
    assert ended.returncode != 0
    assert "install the same release of both" in ended.stderr


def test_client_wheel_includes_its_version_file():
    """Without that file, the server would refuse the client of its own release."""
    project = tomllib.loads((ROOT / "raftkv_client/pyproject.toml").read_text("utf-8"))
    assert "VERSION" in project["tool"]["setuptools"]["package-data"]["raftkv_client"]


def test_client_refuses_a_server_of_another_release(monkeypatch):
    monkeypatch.setattr(metadata, "version", {"raftkv": "0.1.12", "raftkv-client": "0.1.13"}.get)
    with pytest.raises(ValueError, match=r"installed raftkv 0\.1\.12; install the same release of both"):
        Client("memory:other-release")
