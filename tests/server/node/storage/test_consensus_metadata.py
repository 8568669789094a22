"""An engine's notes on disk."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from raftkv_server.node.storage.consensus_metadata import ConsensusMetadataFile


def test_corrupt_metadata_file_is_rejected(tmp_path: Path) -> None:
    """A flipped bit or a cut file is an error, since wrong notes could accuse a healthy member."""
    assert ConsensusMetadataFile(tmp_path).load() == b""
    asyncio.run(ConsensusMetadataFile(tmp_path).save(b"marks"))
    assert ConsensusMetadataFile(tmp_path).load() == b"marks"
    (path,) = tmp_path.iterdir()
    whole = path.read_bytes()
    for at in range(len(whole)):
        for damaged in (whole[:at], whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :]):
            path.write_bytes(damaged)
            with pytest.raises(OSError, match="is damaged"):
                ConsensusMetadataFile(tmp_path).load()
