"""Backup files, which are also the snapshots between members. An input is a byte of options, then the file.

If the byte is odd, the file stays as it is. Otherwise its length, digests, counts and checksum are repaired, or no
change would get past them.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from tempfile import NamedTemporaryFile

import xxhash
from raftkv_storage_memory.memory_storage import MemoryStorage

from raftkv_core.errors import ConfigError, StorageError
from raftkv_server.fsm.snapshots.new_epoch import begin_new_epoch
from raftkv_server.fsm.snapshots.snapshot import END, END_MARK, HEAD, ROW, TABLES, install
from raftkv_server.fsm.storage.meta import _STATE_LAYOUTS, DIGEST_MASK, STATE_KEY
from raftkv_server.fsm.storage.recount import Recount
from raftkv_server.node.storage.backup import check_backup, read_backup, read_members
from raftkv_server.node.storage.restore_clock_check import moment

EXPECTED = {"restored", "refused"}
CHUNKS_MAX = 2_000
"""The reader copies an unfinished row for each chunk, so tiny chunks of a large row would take seconds."""
_COUNTED = "kv_digest local_digest keys live_bytes aux_rows aux_bytes dedupe_keys dedupe_bytes leases"


def run(data: bytes) -> str:
    if not data:
        return ""
    content = data[1:] if data[0] & 1 else _repair(data[1:])
    size = max(1 + 4 * data[0], len(content) // CHUNKS_MAX) if data[0] > 1 else len(content) + 1
    chunks = [content[at : at + size] for at in range(0, len(content), size)]
    with suppress(StorageError):  # as a member receives it
        install(chunks, MemoryStorage(Path(), None).begin_restore())
    with NamedTemporaryFile() as file:  # as `raftkv restore` reads it
        file.write(content)
        file.flush()
        try:
            check_backup(Path(file.name))
            target = MemoryStorage(Path(), None).begin_restore()
            install(chunks, target, with_changes=False)
        except (StorageError, ConfigError):
            return "refused"
        with target.write() as txn:  # from here on, the data directory has changed
            begin_new_epoch(txn)
            txn.commit()
        read_members(Path(file.name))
        for seconds in read_backup(Path(file.name)).label or ():
            moment(seconds or 0)
    return "restored"


def _repair(data: bytes) -> bytes:
    content, recount, state_at = bytearray(data[: -END.size].ljust(HEAD.size, b"\0")), Recount(), 0
    at = HEAD.size
    while at + ROW.size <= len(content) and content[at] < len(TABLES):
        number, key_bytes, row_bytes = ROW.unpack_from(content, at)
        key_at, row_at = at + ROW.size, at + ROW.size + key_bytes
        table, key, row = TABLES[number], data[key_at:row_at], data[row_at : row_at + row_bytes]
        if key and table != "changes":
            recount.add(table, [(key, row)])
        at = row_at + row_bytes
        if (table, key) == ("meta", STATE_KEY) and at <= len(content) and row and row[0] in _STATE_LAYOUTS:
            state_at = row_at if len(row) == _STATE_LAYOUTS[row[0]][0].size else 0
    if state_at:
        names = _STATE_LAYOUTS[content[state_at]][1]
        for name in _COUNTED.split():
            value = getattr(recount.counted, name) & DIGEST_MASK
            struct.pack_into(">Q", content, state_at + 2 + 8 * names.index(name), value)
    struct.pack_into(">Q", content, HEAD.size - 8, len(content) + END.size)
    return bytes(content) + END.pack(END_MARK, xxhash.xxh3_64_intdigest(content))


def seeds() -> Iterator[bytes]:
    for path in sorted(Path(__file__).parents[2].glob("released/format-*/backup")):
        content = path.read_bytes()
        yield from (b"\0" + content, b"\x10" + content, b"\1" + content, b"\1" + content[:-1])
