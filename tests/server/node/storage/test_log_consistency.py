"""Which logs and stores belong together."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import pytest
from raftkv_storage_memory.memory_storage import MemoryStorage

from raftkv_core.errors import DataDirectoryError, IdentityMismatch, PluginError
from raftkv_core.interfaces.consensus import Position
from raftkv_server.node.storage.log_consistency import check_core_log, check_limits, check_log_exists
from raftkv_server.wal.disk import RealDisk

OURS, OTHER = b"o" * 16, b"x" * 16
DIRECTORY = Path("data/log")
NOTHING = Position(0, 0)


@dataclass
class Log:
    """A log from `base` to `last`, all of one term."""

    base: Position = NOTHING
    last_index: int = 0
    history_id: bytes = b""
    term: int = 1

    @property
    def first_index(self) -> int:
        return self.base.index + 1

    @property
    def last(self) -> Position:
        return Position(self.last_index, self.term_at(self.last_index) or 0)

    def term_at(self, index: int) -> int | None:
        if index == self.base.index:
            return self.base.term
        return self.term if self.base.index < index <= self.last_index else None


def check(log: Log, index: int, history: bytes = OURS, term: int = 1) -> bool:
    return check_core_log(log, DIRECTORY, Position(index, term if index else 0), history)  # type: ignore[arg-type]


def test_empty_log_and_store_are_consistent() -> None:
    """An empty log and an empty store belong together."""
    assert check(Log(), 0, b"")


def test_log_is_consistent_if_it_has_all_entries_after_the_applied_index() -> None:
    """In a normal start, the entries above the store's position are replayed."""
    assert check(Log(last_index=9, history_id=OURS), 5)
    assert check(Log(base=Position(5, 1), last_index=9, history_id=OURS), 5)


def test_empty_store_is_consistent_with_a_complete_log() -> None:
    """Before its first commit a store knows no history."""
    assert check(Log(last_index=9, history_id=OURS), 0, b"")


def test_store_ahead_of_its_log_in_the_same_epoch_is_accepted() -> None:
    """An installed stream may be newer than the log, if a crash came before the log's reset."""
    assert not check(Log(last_index=3, history_id=OURS), 7)


def test_store_without_its_log_is_refused(tmp_path: Path) -> None:
    """The last acknowledged writes are lost with the log, and the error names the remedy."""
    with pytest.raises(DataDirectoryError, match=r"data/log does not record which cluster.*replace this node"):
        check(Log(last_index=0, history_id=b""), 7)
    check_log_exists(RealDisk(), tmp_path, NOTHING)
    with pytest.raises(DataDirectoryError, match=r"is missing.*replace this node"):
        check_log_exists(RealDisk(), tmp_path, Position(7, 1))


def test_log_of_another_epoch_is_refused() -> None:
    """A log of another history is refused, even if the indexes fit."""
    with pytest.raises(IdentityMismatch, match=OTHER.hex()):
        check(Log(last_index=9, history_id=OTHER), 5)


def test_store_older_than_the_first_log_entry_is_refused() -> None:
    """Entries in between are gone: the store was lost or is an old copy."""
    with pytest.raises(DataDirectoryError, match="begins after 5"):
        check(Log(base=Position(5, 1), last_index=9, history_id=OURS), 3)
    with pytest.raises(DataDirectoryError, match="begins after 5"):
        check(Log(base=Position(5, 1), last_index=9, history_id=OURS), 0, b"")


def test_store_with_a_newer_term_than_its_log_entries_is_accepted() -> None:
    """A dead leader never committed those entries, and a crash came before the log was reset after the stream."""
    assert not check(Log(last_index=9, history_id=OURS), 5, term=3)


def test_store_with_a_conflicting_term_is_refused() -> None:
    """This means that folders of two nodes were mixed, because no leader replaces committed entries."""
    with pytest.raises(DataDirectoryError, match="from different nodes"):
        check(Log(last_index=9, history_id=OURS, term=2), 5, term=1)


def test_storage_engine_with_too_small_size_limits_is_refused(storage: MemoryStorage) -> None:
    """The error comes at start and names the limit, instead of coming with the first large value."""
    check_limits("memory", storage)

    class Small(MemoryStorage):
        key_bytes_max = 100

    with pytest.raises(PluginError, match=r"'small'.*100"):
        check_limits("small", Small(Path(), None))
