"""The console as a plugin, without a browser."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest
from raftkv_transport_http_falcon.serving.plugin_routes import find_routes

from raftkv_core.registry import Registry

FOLDER = Path(__file__).resolve().parents[1]


def test_console_can_be_disabled() -> None:
    """It is served by default, and not with `disabled = ["console"]`."""
    assert [route.path for _entry, route in find_routes(Registry.discover())] == ["/console/"]
    assert list(find_routes(Registry.discover(["console"]))) == []


def test_npm_lock_file_has_checksums_and_no_registry_urls() -> None:
    """The linter's pinned versions therefore work with any registry."""
    lock = (FOLDER / "package-lock.json").read_text()
    assert '"integrity"' in lock
    assert "://" not in lock


@pytest.mark.install
@pytest.mark.needs("npm")
def test_console_files_pass_the_linter(tmp_path: Path) -> None:
    """Biome, at its pinned version, accepts the scripts and styles and their format."""
    for name in ("package.json", "package-lock.json"):
        shutil.copy(FOLDER / name, tmp_path)
    subprocess.run(["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund"], cwd=tmp_path, check=True)
    subprocess.run([tmp_path / "node_modules/.bin/biome", "ci", "--error-on-warnings"], cwd=FOLDER, check=True)
