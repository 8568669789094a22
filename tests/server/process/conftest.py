"""Shared by the tests of processes: configurations without a file."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftkv_core.config import Config, Selected


@pytest.fixture
def config(tmp_path: Path) -> Config:
    """The configuration of a node that nobody starts."""
    made = Config(storage=Selected(name="memory"), consensus=Selected(name="solo"), transports=[])
    made.node.data_dir = str(tmp_path / "data")
    return made
