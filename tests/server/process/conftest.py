"""Shared by the tests of processes: waiting for a condition, and configurations without a file."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

import pytest

from raftkv_core.config import Config, Selected
from raftkv_testing.waiting import wait_for

Value = TypeVar("Value")
Until = Callable[[Callable[[], Value]], Value]


@pytest.fixture(scope="session")
def until() -> Until[object]:
    """`until(condition)` is `wait_for` without a description."""
    return lambda condition: wait_for(condition, str(condition))


@pytest.fixture
def config(tmp_path: Path) -> Config:
    """The configuration of a node that nobody starts."""
    made = Config(storage=Selected(name="memory"), consensus=Selected(name="solo"), transports=[])
    made.node.data_dir = str(tmp_path / "data")
    return made
