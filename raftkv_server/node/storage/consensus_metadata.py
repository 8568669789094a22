"""Stores the small persistent metadata of a consensus engine (`ConsensusContext.notes`) in a file, with a
checksum.
"""

from __future__ import annotations

import asyncio
import zlib
from concurrent.futures import Executor
from functools import cached_property
from pathlib import Path
from typing import Final

from raftkv_core._util.files import write_file
from raftkv_server.node.engine_dependencies import one_thread

__all__ = ["ConsensusMetadataFile"]

_CHECKSUM_BYTES: Final = 4


class ConsensusMetadataFile:
    """Stores an engine's metadata in a file.

    It uses its own thread, so that it blocks neither the log nor the store.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / "notes"

    @cached_property
    def _thread(self) -> Executor:
        return one_thread("raftkv-notes")

    def load(self) -> bytes:
        try:
            content = self._path.read_bytes()
        except FileNotFoundError:
            return b""
        data = content[_CHECKSUM_BYTES:]
        if content != _with_checksum(data):
            raise OSError(f"{self._path} is damaged")
        return data

    async def save(self, data: bytes) -> None:
        await asyncio.get_running_loop().run_in_executor(self._thread, write_file, self._path, _with_checksum(data))


def _with_checksum(data: bytes) -> bytes:
    return zlib.crc32(data).to_bytes(_CHECKSUM_BYTES, "big") + data
