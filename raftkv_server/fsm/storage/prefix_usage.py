"""Sums key counts and sizes under a prefix by path segment, for `raftkv du`. It counts bytes as quotas do."""

from __future__ import annotations

import time
from typing import Final

from raftkv_core.commands.row_encoding import KEY_LENGTH, KEY_PREFIX, RECORD_HEAD, user_key
from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_server.fsm.quotas import range_of, value_start

__all__ = ["read_usage"]

PAGE_KEYS: Final = 20_000
PAGE_FOLDERS: Final = 1_000
PAGE_S: Final = 0.2
"""A page ends at the first of these limits. Time comes first if the keys must be read from a slow disk."""


def read_usage(
    txn: ReadTransaction, prefix: bytes, after: bytes | None
) -> tuple[list[tuple[bytes, int, int]], bytes | None]:
    """Return one page of key counts and sizes under `prefix`, grouped by the next path segment. See `Store.usage`."""
    start, end = range_of(prefix)
    depth = len(start)
    deadline = time.monotonic() + PAGE_S
    if after is not None:
        start = max(start, KEY_PREFIX + after + b"\0")

    # This maps each folder to its number of keys and its bytes.
    sums: dict[bytes, list[int]] = {}
    last = None
    rows = txn.scan_sizes("kv", start, end, RECORD_HEAD.size + KEY_LENGTH.size)
    for number, (storage_key, head, row_bytes) in enumerate(rows, 1):
        # A key counts towards its folder below `prefix`; without another slash, towards `prefix` itself.
        folder = sums.setdefault(storage_key[: storage_key.find(b"/", depth) + 1 or depth], [0, 0])
        folder[0] += 1
        folder[1] += len(storage_key) - len(KEY_PREFIX) + row_bytes - value_start(head)
        if number == PAGE_KEYS or len(sums) == PAGE_FOLDERS or time.monotonic() > deadline:
            last = user_key(storage_key)
            break

    return [(user_key(folder), keys, size) for folder, (keys, size) in sorted(sums.items())], last
