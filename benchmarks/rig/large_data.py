"""The data of `benchmarks.large`: for each GB, a million values of 100 bytes and 15,000 of 10 to 100 KiB.

A backup of it is written without a node, which takes a tenth of the time of loading the keys.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from raftkv_core.commands.row_encoding import KEY_PREFIX, encode_record, row_hash
from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_server.fsm.revision_times import TIMES_FORMAT
from raftkv_server.fsm.snapshots.snapshot import SnapshotSource
from raftkv_server.fsm.storage.meta import DIGEST_MASK, IDENTITY_KEY, STATE_KEY, EpochIdentity, State

__all__ = ["NOISE", "Data"]

NOISE: Final = random.Random(1).randbytes(1 << 20)
"""Random bytes from which the values are sliced, so that a value cannot be compressed."""
_OFFSETS: Final = len(NOISE) - (100 << 10)


class Data:
    """A deterministic set of keys and values with the given total size."""

    def __init__(self, gigabytes: float) -> None:
        self.gigabytes = gigabytes
        self.small = max(1, round(1_000_000 * gigabytes))
        self.large = round(15_000 * gigabytes)

    def any_small_key(self) -> bytes:
        return b"small/%010d" % random.randrange(self.small)

    def pairs(self) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over keys and values, in order."""
        dice = random.Random(2)
        for number in range(self.large):
            at = number % _OFFSETS
            yield b"large/%010d" % number, NOISE[at : at + dice.randint(10 << 10, 100 << 10)]
        for number in range(self.small):
            at = number % _OFFSETS
            yield b"small/%010d" % number, NOISE[at : at + 100]

    def write_backup(self, path: Path) -> None:
        with path.open("wb") as file:
            file.writelines(SnapshotSource(_Store(self)).chunks())


class _Store(ReadTransaction):
    """A fake read transaction over the generated keys, all at revision 1. It can only scan whole tables."""

    def __init__(self, data: Data) -> None:
        self._data = data
        self._head = head = encode_record(1, 1, 1, 0, 0, b"", None)
        size = digest = 0
        for key, value in data.pairs():
            size += len(key) + len(value)
            digest += row_hash(key, head + value)
        state = State(
            index=1, term=1, revision=1, compacted=1, keys=data.small + data.large, format_version=TIMES_FORMAT
        )
        state.live_bytes = size + state.keys * len(KEY_PREFIX + head)
        state.kv_digest = digest & DIGEST_MASK
        self._meta = {IDENTITY_KEY: EpochIdentity(b"c" * 16, b"h" * 16).encode(), STATE_KEY: state.encode()}

    def get(self, table: str, key: bytes) -> bytes | None:
        return self._meta.get(key) if table == "meta" else None

    def scan(self, table: str, *_bounds: object, **_options: object) -> Iterator[tuple[bytes, bytes]]:
        if table == "kv":
            return ((KEY_PREFIX + key, self._head + value) for key, value in self._data.pairs())
        return iter(self._meta.items() if table == "meta" else ())

    def close(self) -> None:
        pass
