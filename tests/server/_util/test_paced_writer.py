"""Large files reach the disk little by little."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from raftkv_server._util import paced_writer
from raftkv_server._util.paced_writer import PacedWriter


def test_periodic_syncs_keep_the_final_sync_small(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each sync covers all that was written before it, and the file is whole."""
    synced: list[int] = []
    monkeypatch.setattr(paced_writer, "UNSYNCED_BYTES_MAX", 100)
    monkeypatch.setattr(os, "fdatasync", lambda descriptor: synced.append(os.fstat(descriptor).st_size))
    with (tmp_path / "file").open("wb") as file:
        writer = PacedWriter(file)
        for number in range(10):
            writer.write(bytes([number]) * 40)
    assert synced == [120, 240, 360]
    assert (tmp_path / "file").read_bytes() == b"".join(bytes([number]) * 40 for number in range(10))
