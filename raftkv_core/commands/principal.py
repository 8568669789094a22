"""Marks a command with the name that sent it: `[BY, author, command]`.

The author is the name's epoch (8 bytes), then the name. The epoch changes whenever the name loses a right or a
credential. A worker checks a command against the rules that it knows, and apply refuses the command if their epoch is
over. So no write is applied after the entry that withdrew its right, and apply need not check keys again.
"""

from __future__ import annotations

from typing import Final

from raftkv_core.commands.operations import Op

__all__ = ["AUTHOR", "BY_HEAD", "author_of", "head_of", "name_of", "split_author"]

BY_HEAD: Final = bytes((0x93, Op.BY, 0xC4))
"""The length of the author follows, in one byte."""
AUTHOR: Final = len(BY_HEAD) + 1
"""Offset at which the author begins."""
_EPOCH_BYTES: Final = 8


def author_of(name: str, epoch: int) -> bytes:
    return epoch.to_bytes(_EPOCH_BYTES, "big") + name.encode()


def name_of(author: bytes) -> str:
    """Return an author's name; "" for b""."""
    return author[_EPOCH_BYTES:].decode(errors="replace")


def head_of(author: bytes) -> bytes:
    """Return the bytes that precede each command of an author."""
    return BY_HEAD + bytes((len(author),)) + author


def split_author(data: bytes) -> tuple[bytes, bytes]:
    """Return the author and the command itself; b"" and `data` if it has no author."""
    if data[:3] != BY_HEAD or len(data) < AUTHOR or not data[3]:
        return b"", data
    inner = AUTHOR + data[3]
    return data[AUTHOR:inner], data[inner:]
