from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.hosts.lab import Lab, open_lab
from tests.hosts.wheels import build_released, build_wheel, copy_sources, prepare_image


@pytest.fixture(scope="session")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Today's wheel, whose dependencies are in the hosts' image."""
    copy_sources(source := tmp_path_factory.mktemp("source"))
    prepare_image("hosts.sh", built := build_wheel(source, source / "dist"))
    return built


@pytest.fixture(scope="session")
def pod_image(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    """Puts the image example.org/raftkv on the hosts: this code tagged `test`, the last release tagged `released`."""
    folder = tmp_path_factory.mktemp("released")
    build_released(folder / "source", folder)
    prepare_image("kube.sh", wheel, *folder.glob("*.whl"))


@pytest.fixture
def lab(wheel: Path, tmp_path: Path) -> Iterator[Lab]:
    """No host runs yet. The admin has the wheel in dist/."""
    shutil.copytree(wheel.parent, tmp_path / "dist")
    with open_lab(tmp_path) as opened:
        yield opened
