"""Lets a changed log entry pass its checksum."""

from __future__ import annotations

from struct import pack_into
from zlib import crc32

from raftkv_core.commands import entries


def resealed(data: bytes) -> bytes:
    """Return the entry with a valid checksum for its current content."""
    sealed = bytearray(data)
    at = entries._HEAD.size
    pack_into(">I", sealed, at, crc32(sealed[at + 4 :], crc32(sealed[:at])))
    return bytes(sealed)
