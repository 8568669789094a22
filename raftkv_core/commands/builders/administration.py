"""Builds an admin's commands for the store: compaction, settings, quotas and format upgrades."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from raftkv_core.commands.builders.encoding import encode_operation
from raftkv_core.commands.typed import cluster

__all__ = [
    "compact",
    "format_10",
    "quota_remove",
    "quota_set",
    "settings",
    "settings_dict",
    "skip_revisions",
]


def compact(revision: int) -> bytes:
    """Build a command that compacts the history up to and including `revision`."""
    return encode_operation(cluster.Compact(revision))


def skip_revisions(revision: int) -> bytes:
    """Build a command that advances an empty store to at least `revision`, and compacts all earlier history.

    The command is idempotent: it changes nothing if the history already starts at or after `revision`.
    """
    return encode_operation(cluster.SkipRevisions(revision))


def settings(changes: Mapping[str, int]) -> bytes:
    """Build a command that changes replicated settings (`raftkv_core.commands.cluster_settings`)."""
    return encode_operation(cluster.Settings(settings_dict(changes)))


def settings_dict(settings: Mapping[str, int]) -> Any:
    """Convert settings to a dictionary for encoding. Invalid types are left for the checks to refuse."""
    return dict(settings) if isinstance(settings, Mapping) else settings


def quota_set(prefix: bytes, keys_max: int | None = None, bytes_max: int | None = None) -> bytes:
    """Build a command that creates or changes the quota on a key prefix. None keeps a limit; -1 removes it."""
    return encode_operation(cluster.QuotaSet(prefix, keys_max, bytes_max))


def quota_remove(prefix: bytes) -> bytes:
    """Build a command that removes the quota on a key prefix. The command is rejected if there is no such quota."""
    return encode_operation(cluster.QuotaRemove(prefix))


def format_10() -> bytes:
    """Build a command that upgrades the store to data format version 10."""
    return encode_operation(cluster.Format10())
