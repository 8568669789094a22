"""The order of the log's syncs on real files, where the crash tests cannot tell that one is missing."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from raftkv_server.wal import DurableLog, RealDisk
from raftkv_server.wal.format import HEADER_BYTES
from raftkv_server.wal.segments import SegmentFiles, segment_name
from raftkv_testing.simulation.executor import SteppedExecutor
from raftkv_testing.simulation.log import entries

SEGMENT_BYTES = 16 << 10
FIRST, NEXT = segment_name(1), segment_name(2)
RECOVERY = [f"sync {FIRST}", f"sync {NEXT}", f"sync {FIRST}"]
"""Each segment is synced, and then the last frame is written again."""


@contextmanager
def opened(directory: Path, segment_bytes: int = SEGMENT_BYTES) -> Iterator[tuple[DurableLog, SteppedExecutor]]:
    executor, failures = SteppedExecutor(), []
    log = DurableLog(
        directory, executor=executor, on_failed=failures.append, segment_bytes=segment_bytes, reserve_bytes=0
    )
    with closing(log):
        yield log, executor
    assert not failures


def write_entry(directory: Path) -> None:
    with opened(directory) as (log, executor):
        log.append(entries(1, 1, size=1_000))
        executor.run()


def test_append_is_synced_before_it_is_reported(tmp_path, syncs):
    """An engine acknowledges an entry as soon as the log reports it."""
    write_entry(tmp_path)
    with opened(tmp_path) as (log, executor):
        executor.run()
        syncs.take()
        log.on_synced = lambda index: syncs.note(f"report {index}")
        log.append(entries(2, 1))
        executor.run()
        assert syncs.take() == [f"write {FIRST}", f"sync {FIRST}", "report 2"]


def test_reopened_log_is_synced_before_it_is_used(tmp_path, syncs):
    """A killed process may have left any of its files unsynced."""
    write_entry(tmp_path)
    syncs.take()
    with opened(tmp_path):
        assert syncs.take() == ["sync .", *RECOVERY]


def test_torn_frame_is_erased_durably_before_anything_else_is_written(tmp_path, syncs):
    """A power loss cannot bring back a frame that recovery has cut."""
    write_entry(tmp_path)
    content = bytearray((tmp_path / FIRST).read_bytes())
    content[content.rindex(b"RKLF") + HEADER_BYTES + 100] ^= 1
    (tmp_path / FIRST).write_bytes(content)
    syncs.take()
    with opened(tmp_path):
        assert syncs.take() == ["sync .", f"write {FIRST}", f"sync {FIRST}", *RECOVERY]


def test_removal_of_an_unused_segment_is_synced(tmp_path, syncs):
    """Recovery syncs each removal, so that a power loss leaves no gap between the segments."""
    write_entry(tmp_path)
    syncs.take()
    with opened(tmp_path, 2 * SEGMENT_BYTES):
        assert syncs.take()[:3] == ["sync .", f"remove {NEXT}", "sync ."]


def test_zeros_of_a_new_segment_are_synced_at_once(tmp_path, syncs):
    """The sync of a later append does not have to write them."""
    files = SegmentFiles(RealDisk(), tmp_path, SEGMENT_BYTES, [])
    segment = files.make(1)
    with closing(segment.file):
        syncs.take()
        files.fill(segment, 0)
        assert syncs.take() == [f"sync {FIRST}"]
