"""Tests the space that a node holds back or frees for its log, and for its next start."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from raftkv_storage_memory.memory_storage import MemoryStorage

from raftkv_core.config import LogSettings
from raftkv_core.interfaces.consensus import MemberStatus
from raftkv_server.node.storage.disk_reserves import DiskReserves
from raftkv_server.node.storage.log_trimmer import LogTrimmer
from raftkv_server.wal import RealDisk
from raftkv_server.wal.reserve import RESERVE_NAME, Reserve

LOG_SPACE_BYTES = 4_096


class Bench:
    """The reserves of a node whose engine keeps its own log, on a disk with `free_bytes` left."""

    def __init__(self, folder: Path) -> None:
        self.free_bytes = 100 * LOG_SPACE_BYTES
        self.run = folder / "run"
        self.consensus = folder / "consensus"
        self.run.mkdir()
        self.consensus.mkdir()
        start_reserve = Reserve(RealDisk(), self.run, 512)
        self.reserves = DiskReserves(MemoryStorage(folder, None), None, lambda _path: self.free_bytes, start_reserve)
        self.reserves.use_engine_log(Reserve(RealDisk(), self.consensus, LOG_SPACE_BYTES))

    def holds_log_reserve_with(self, free_bytes: int, *, low: bool) -> bool:
        self.free_bytes = free_bytes
        self.reserves.follow(low=low)
        return (self.consensus / RESERVE_NAME).exists()


@pytest.fixture
def bench(tmp_path: Path) -> Bench:
    return Bench(tmp_path)


def test_disk_limits_growth_only_if_the_engines_log_lacks_space(bench: Bench) -> None:
    """The space of deleted keys in storage can be used again, however little else is free."""
    bench.free_bytes = LOG_SPACE_BYTES
    assert bench.reserves.free_bytes(bench.consensus) == sys.maxsize
    bench.free_bytes -= 1
    assert bench.reserves.free_bytes(bench.consensus) == LOG_SPACE_BYTES - 1


def test_reserve_is_released_when_the_engines_log_lacks_space(bench: Bench) -> None:
    """The reserve returns only if the log has enough space beside it."""
    assert bench.holds_log_reserve_with(2 * LOG_SPACE_BYTES, low=False)
    assert bench.holds_log_reserve_with(LOG_SPACE_BYTES, low=True)
    assert not bench.holds_log_reserve_with(LOG_SPACE_BYTES - 1, low=True)
    assert not bench.holds_log_reserve_with(2 * LOG_SPACE_BYTES - 1, low=False)
    assert bench.holds_log_reserve_with(2 * LOG_SPACE_BYTES, low=False)


def test_reserve_for_the_next_start_is_held_while_space_is_low(bench: Bench) -> None:
    """A node that has started on a full disk can do so again."""
    bench.reserves.follow(low=True)
    assert (bench.run / RESERVE_NAME).exists()


def test_full_disk_trims_no_entry_that_storage_or_a_reachable_member_needs() -> None:
    """Only a member that is down loses the log's tail, and the same index is not trimmed twice."""
    trimmer = LogTrimmer(LogSettings(), is_replicated=True)
    behind = MemberStatus("node2", "", "follower", reachable=True, match_index=70, lag=30)
    down = MemberStatus("node3", "", "follower", reachable=False, match_index=10, lag=90)
    assert trimmer.trim_without_tail(50, [behind, down]) == 50
    assert trimmer.trim_without_tail(100, [behind, down]) == 70
    assert trimmer.trim_without_tail(100, [behind, down]) is None
