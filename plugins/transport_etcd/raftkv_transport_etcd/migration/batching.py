"""Batches keys and leases into migration commands."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from raftkv_core import commands
from raftkv_core.commands import MovedKey
from raftkv_core.limits import (
    COMMAND_KEYS_MAX,
    COMMAND_REPLACED_BYTES_MAX,
    LARGE_ROW_BYTES_MAX,
    LEASE_TTL_MS_MAX,
)

__all__ = ["copy_commands", "lease_commands"]

_BATCH_BYTES_MAX: Final = 512 << 10
_OVERWRITES_MAX: Final = COMMAND_REPLACED_BYTES_MAX // LARGE_ROW_BYTES_MAX
"""The most overwritten keys per batch. Their sizes are unknown, so each is assumed to be the maximum."""


def copy_commands(
    source: str, revision: int, changes: Iterable[tuple[MovedKey, bool]], newest: list[MovedKey]
) -> Iterator[bytes]:
    """Yield the commands that copy etcd's keys at `revision` into RaftKV, in batches that fit a log entry.

    Each change is a key and whether it overwrites an existing one. Keys modified at `revision` itself are appended
    to `newest` instead, for the caller's final command.
    """
    batch: list[MovedKey] = []
    batch_bytes = 0
    overwrite_count = 0
    for key, overwrites in changes:
        if key.mod_revision == revision:
            newest.append(key)
            continue

        key_bytes = len(key.key) + len(key.value or b"")
        is_batch_full = (
            len(batch) == COMMAND_KEYS_MAX
            or overwrite_count == _OVERWRITES_MAX
            or batch_bytes + key_bytes > _BATCH_BYTES_MAX
        )
        if is_batch_full:
            yield commands.move_copy(source, revision, batch, is_last=False)
            batch = []
            batch_bytes = 0
            overwrite_count = 0

        batch.append(key)
        batch_bytes += key_bytes
        if overwrites:
            overwrite_count += 1

    yield commands.move_copy(source, revision, batch, is_last=False)


def lease_commands(source: str, ttls_s: Iterable[tuple[int, int]]) -> Iterator[bytes]:
    """Yield batched commands that copy leases, given (id, TTL) pairs. A TTL of 0 removes the lease."""
    ttls_ms = ((lease, min(max(ttl_s, 0) * 1_000, LEASE_TTL_MS_MAX)) for lease, ttl_s in ttls_s if lease > 0)
    while part := dict(islice(ttls_ms, COMMAND_KEYS_MAX)):
        yield commands.move_leases(source, part)
