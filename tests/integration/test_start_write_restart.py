"""The only end-to-end test that runs on every interpreter."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tools.testing.start_write_restart import start_write_restart


@pytest.mark.long
def test_write_survives_a_restart(tmp_path: Path) -> None:
    """After `raftkv up`, a PUT, Ctrl-C and `raftkv up`, the value is there, and both runs exit cleanly."""
    start_write_restart(Path(sys.executable).parent / "raftkv", tmp_path)
