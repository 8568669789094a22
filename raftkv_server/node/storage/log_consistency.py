"""Checks that a log and a store belong together, before anything is replayed.

| log | store | result |
|---|---|---|
| missing, or without an epoch | has an epoch | refused: the log was lost, with the latest acknowledged writes |
| has another epoch | has an epoch | refused |
| begins above the store's index | | refused: the entries between them are missing |
| has an older term at the store's index | | accepted: a snapshot was installed over uncommitted entries |
| has a newer term at the store's index | | refused |
| ends below the store's index | | accepted if a snapshot may have been installed; else refused: its end was lost |

The node's log records an epoch before a snapshot of it is activated. A log with an epoch may therefore lag behind the
store, or hold entries that a dead leader never committed; it then restarts at the store's position. An engine that
keeps its own log says whether this can happen (`SurvivingLog.may_lag`), and resets the log itself.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Final

from raftkv_core.errors import DataDirectoryError, IdentityMismatch, PluginError
from raftkv_core.interfaces.consensus import Consensus, SurvivingLog
from raftkv_core.interfaces.log import Log
from raftkv_core.interfaces.storage import Storage
from raftkv_core.limits import ENTRY_BYTES_MAX, ROW_BYTES_MAX, TABLE_KEY_BYTES_MAX
from raftkv_core.values import Entry, Position
from raftkv_server.wal.disk import Disk
from raftkv_server.wal.pointer_file import POINTER_NAME, REPLACE

__all__ = [
    "StoreLost",
    "check_core_log",
    "check_engine",
    "check_limits",
    "check_log",
    "check_log_exists",
    "describe_log",
]

READ_BYTES: Final = 1 << 20


class StoreLost(DataDirectoryError):
    """The store is empty, and the log cannot rebuild it. A member can repair that (`failure_triage.py`)."""


def check_log_exists(disk: Disk, directory: Path, store: Position) -> None:
    """Raise DataDirectoryError if the store has data but there is no log. Call it before creating a log."""
    if store.index and POINTER_NAME not in disk.names(directory):
        raise _log_lost_error(f"the log in {directory}", "is missing", store)


def describe_log(log: Log) -> SurvivingLog:
    """Describe the built-in write-ahead log as a `SurvivingLog`, as engines with their own log do."""

    async def read(index: int) -> AsyncIterator[Sequence[Entry]]:
        while index <= log.last_index:
            entries = log.read(index, READ_BYTES)
            yield entries
            index = entries[-1].index + 1

    return SurvivingLog(
        begun=bool(log.history_id),
        first_index=log.first_index,
        last=log.last,
        read=read,
        history_id=log.history_id,
        may_lag=True,
        base=log.base,
    )


def check_core_log(log: Log, directory: Path, store: Position, store_history: bytes) -> bool:
    """Raise DataDirectoryError unless the node's log in `directory` continues the store.

    Returns True if the log can be used as it is. Returns False if the store was installed from a snapshot, so that
    the log must restart at the store's position.
    """
    name = f"the log in {directory}"
    if store_history and not log.history_id:
        raise _log_lost_error(name, "does not record which cluster it belongs to", store)
    check_log(describe_log(log), name, store, store_history)
    term = log.term_at(store.index)
    # A snapshot was installed past the log's end, or over entries that were never committed.
    if term is None or term < store.term:
        return False
    _check_term(name, term, store)
    return True


def check_log(log: SurvivingLog, name: str, store: Position, store_history: bytes) -> None:
    """Raise DataDirectoryError unless `log` can be replayed on a store whose applied position is `store`.

    `store_history` is the id of the Raft log that the store belongs to. Error messages call the log `name`.
    """
    if store_history and log.history_id and log.history_id != store_history:
        raise IdentityMismatch(
            f"{name} (epoch {log.history_id.hex()}) is from another cluster or restore than the store (epoch "
            f"{store_history.hex()}); {REPLACE}"
        )
    has_gap_before_log = store.index + 1 < log.first_index
    if has_gap_before_log:
        # An empty store gets its own error type, because another member can repair that.
        error_type = StoreLost if store.index == 0 else DataDirectoryError
        raise error_type(
            f"the store holds data up to index {store.index}, but {name} begins after {log.first_index - 1}: the "
            f"store was lost or put back from an older copy; put the newest store back, or {REPLACE}"
        )
    # Some logs may end before the store, if a crash came right after a snapshot was installed.
    if not log.may_lag:
        _check_log_reaches_store(log, name, store)


def _check_log_reaches_store(log: SurvivingLog, name: str, store: Position) -> None:
    """Raise DataDirectoryError if the log ends before the store's position, or at it but in another term."""
    if store.index > 0 and not log.begun:
        raise _log_lost_error(name, "is missing or empty", store)
    if store.index > log.last.index:
        raise _log_lost_error(name, f"ends at {log.last.index}", store)
    if store.index == log.last.index:
        _check_term(name, log.last.term, store)


def _log_lost_error(name: str, how: str, store: Position) -> DataDirectoryError:
    return DataDirectoryError(
        f"{name} {how}, but the store holds data up to index {store.index}: the latest acknowledged writes are lost; "
        f"{REPLACE}"
    )


def _check_term(name: str, term: int | None, store: Position) -> None:
    if term != store.term:
        raise DataDirectoryError(
            f"at index {store.index} the store has term {store.term} and {name} has {term}: they come from different "
            f"nodes; {REPLACE}"
        )


def check_limits(name: str, storage: Storage) -> None:
    """Raise PluginError if `storage` cannot hold rows of the standard maximum size.

    Without this check, a log replay could fail later.
    """
    if storage.key_bytes_max < TABLE_KEY_BYTES_MAX or storage.value_bytes_max < ROW_BYTES_MAX:
        raise PluginError(
            f"storage {name!r} allows keys of {storage.key_bytes_max} and values of {storage.value_bytes_max} bytes; "
            f"{TABLE_KEY_BYTES_MAX} and {ROW_BYTES_MAX} are needed: change its settings or choose another storage"
        )


def check_engine(name: str, engine: Consensus) -> None:
    """Raise PluginError if the engine cannot take the largest entry; otherwise some writes would always fail."""
    if engine.entry_bytes_max < ENTRY_BYTES_MAX:
        raise PluginError(
            f"consensus {name!r} allows entries of {engine.entry_bytes_max} bytes; {ENTRY_BYTES_MAX} are needed: "
            "change its settings or choose another engine"
        )
