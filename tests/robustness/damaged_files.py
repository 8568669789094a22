"""Flips a bit, zeroes a page or cuts a file of a data directory, at a random byte that is in use."""

from __future__ import annotations

import random
import re
from pathlib import Path
from typing import NamedTuple

from raftkv_server.wal.disk import RealDisk
from raftkv_server.wal.format import HEADER_BYTES, MAGIC, decode_header, segment_seed
from raftkv_server.wal.pointer_file import PointerFile

__all__ = ["KINDS", "Damage", "damage_file"]

KINDS = ("flipped bit", "zeroed page", "cut file")
PAGE_BYTES = 4096
ZEROS = bytes(PAGE_BYTES)
PARTS = {"data.mdb": "store", "state.stream": "store", "*.segment": "log", "*.wal": "log", "wal-meta.db": "votes"}
WEIGHTS = {"store": 5, "log": 3, "votes": 1, "other": 2}
COMMIT_FRAME = b"\x03\0\0\0"
"""Ends each batch in the sidecar's log."""


class Damage(NamedTuple):
    part: str
    place: str
    in_last_frame: bool


def damage_file(directory: Path, kind: str, dice: random.Random, *, running: bool) -> Damage:
    """While the node is `running`, the memory that its processes share is spared: it never comes from the disk."""
    files: dict[str, list[Path]] = {}
    for path in sorted(directory.rglob("*")):
        spared = path.name == "reserve" or (running and (path.name == "lock.mdb" or path.parent.name == "run"))
        if path.is_file() and not spared and any(_content(path)[:PAGE_BYTES]):
            part = next((part for pattern, part in PARTS.items() if path.match(pattern)), "other")
            files.setdefault(part, []).append(path)
    [part] = dice.choices(list(files), [WEIGHTS[part] for part in files])
    path = dice.choice(files[part])
    data = _content(path)
    pages = [at for at in range(0, len(data), PAGE_BYTES) if not ZEROS.startswith(data[at : at + PAGE_BYTES])]
    page = pages[-1] if dice.random() < 0.15 else dice.choice(pages)  # the end is the hard case
    page_end = min(page + PAGE_BYTES, len(data))
    offset = dice.choice([at for at in range(page, page_end) if any(data[at & ~7 : (at & ~7) + 8])])
    with path.open("r+b") as file:
        if kind == "flipped bit":
            file.seek(offset)
            file.write(bytes([data[offset] ^ 1 << dice.randrange(8)]))
        elif kind == "zeroed page":
            file.seek(page)
            file.write(bytes(page_end - page))
        else:
            file.truncate(offset)
    in_last_frame = False
    if part == "log" and path == files[part][-1] and kind != "cut file" and not running:
        in_last_frame = (offset if kind == "flipped bit" else page_end - 1) >= _last_frame(data)
    return Damage(part, f"{path.relative_to(directory)} at {offset}", in_last_frame)


def _content(path: Path) -> bytes:
    """Return a file's bytes, without what a reused segment holds of its earlier life."""
    data = path.read_bytes()
    if path.suffix != ".segment":
        return data
    pointer = PointerFile.load(RealDisk(), path.parent)
    assert pointer is not None
    seed, end = segment_seed(pointer.value.log_id, int(path.stem)), 0
    while header := decode_header(seed, data[end : end + HEADER_BYTES]):
        end += header.size
    return data[:end]


def _last_frame(segment: bytes) -> int:
    """Return the offset of the last write in a segment of either engine."""
    if segment.startswith(MAGIC):
        return segment.rindex(MAGIC)
    return [0, *(each.start() + 8 for each in re.finditer(COMMIT_FRAME, segment) if each.start() % 8 == 0)][-2:][0]
