"""When the disk fails, is full or hangs, the log says so once and acknowledges nothing after it."""

from __future__ import annotations

import asyncio

import pytest

from raftkv_core.errors import DataDirectoryError
from raftkv_core.interfaces.consensus import Position
from raftkv_testing.simulation.disk import Operation, SimulatedCrash
from raftkv_testing.simulation.log import SimulatedLog, entries


@pytest.mark.parametrize("operation", ["write", "sync"])
def test_a_failed_write_or_sync_is_never_retried(operation: Operation) -> None:
    """One failure stops the log, because a second sync would succeed without having written anything."""
    sim = SimulatedLog()
    sim.append_synced(1)
    acknowledged = []
    sim.disk.fail(operation)
    sim.append(1)
    sim.log.barrier(lambda: acknowledged.append("barrier"))
    sim.executor.run()
    assert len(sim.failures) == 1
    assert "the disk failed" in sim.failures[0]
    calls = sim.disk.calls
    sim.append(1)
    sim.log.set_state(2, "a")
    sim.log.truncate(3)
    sim.log.trim(1)
    sim.log.reset(Position(9, 2))
    sim.log.barrier(lambda: acknowledged.append("barrier"))
    sim.executor.advance(1000)
    sim.executor.run()
    assert sim.disk.calls == calls
    assert (sim.synced, acknowledged, len(sim.failures)) == ([1], [], 1)
    sim.power_loss()
    assert sim.log.last_index == 1


def test_writer_starts_no_work_after_a_failure() -> None:
    """The writer starts no queued work while the failure is on its way to the event loop."""
    sim = SimulatedLog()
    sim.executor.run()
    sim.append(1)
    sim.disk.fail("sync")
    sim.executor.work()
    calls = sim.disk.calls
    sim.append(1)
    while sim.executor.work():
        pass
    assert sim.disk.calls == calls
    sim.executor.tell()
    assert (len(sim.failures), sim.synced) == (1, [])


def test_unsynced_data_of_a_killed_process_is_synced_at_open() -> None:
    """A pointer that was moved and not yet synced counts only after the next open has synced it."""
    sim = SimulatedLog()
    sim.append_synced(1)
    sim.disk.fail("sync_directory")
    with pytest.raises(DataDirectoryError):
        sim.log.set_history(b"h" * 16)
    sim.kill()
    assert sim.log.history_id == b"h" * 16
    sim.power_loss()
    assert sim.log.history_id == b"h" * 16


def test_entries_recovered_after_a_failed_fsync_survive_a_later_power_loss() -> None:
    """After a failed sync the kernel treats the pages as clean. A log that opens on them does not trust that."""
    sim = SimulatedLog()
    sim.append_synced(1)
    sim.executor.run()
    sim.disk.fail("sync")
    sim.append(1, size=3000)
    sim.executor.run()
    assert sim.failures
    sim.kill()
    came_back = sim.all_entries()
    assert len(came_back) == 2
    sim.power_loss()
    assert sim.all_entries() == came_back


def test_wait_flushed_raises_if_the_fsync_fails() -> None:
    """A coroutine that waits for a sync gets an error with the reason."""

    async def main() -> None:
        sim = SimulatedLog()
        sim.executor.run()
        sim.append(1)
        waiting = asyncio.create_task(sim.log.wait_flushed())
        await asyncio.sleep(0)
        sim.disk.fail("sync")
        sim.executor.run()
        with pytest.raises(DataDirectoryError, match="the disk failed"):
            await waiting
        with pytest.raises(DataDirectoryError, match="the disk failed"):
            await sim.log.wait_flushed()

    asyncio.run(main())


def test_full_disk_fails_only_once_preallocated_space_is_used() -> None:
    """Groups that fit into preallocated space are written; the first one that does not fit stops the log."""
    sim = SimulatedLog()
    sim.executor.run()
    sim.disk.capacity_bytes = 1
    sim.append_synced(*[1] * 2, size=3000)
    synced = sim.log.synced_index
    assert (synced, sim.failures) == (2, [])
    for _ in range(10):
        sim.append_synced(1, size=3000)
    assert len(sim.failures) == 1
    assert "the disk is full" in sim.failures[0]
    assert sim.log.full
    synced = sim.log.synced_index
    assert synced < 12
    sim.disk.capacity_bytes = None
    sim.power_loss()
    assert sim.log.last_index == synced


def test_log_continues_if_space_is_freed_before_the_next_segment_is_needed() -> None:
    """Lack of room for the next segment is not a failure until that segment is needed."""
    sim = SimulatedLog(segment_bytes=16 << 10)
    sim.executor.run()
    sim.disk.capacity_bytes = 1
    sim.append_synced(1, size=3000)
    sim.append_synced(1, size=9000)
    sim.disk.capacity_bytes = None
    for _ in range(6):
        sim.append_synced(1, size=9000)
    assert (sim.log.synced_index, sim.failures) == (8, [])


def test_log_requires_free_disk_space_only_when_it_has_no_spare_segment() -> None:
    """A preallocated or trimmed segment can be used without more disk space."""
    sim = SimulatedLog(segment_bytes=16 << 10)
    assert sim.log.wanted_bytes == 16 << 10
    sim.executor.run()
    assert sim.log.wanted_bytes == 0
    sim.disk.capacity_bytes = 1
    for _ in range(2):
        sim.append_synced(1, size=9000)
    assert sim.log.wanted_bytes == 16 << 10
    sim.disk.capacity_bytes = None
    sim.log.trim(1)
    sim.executor.run()
    assert sim.log.wanted_bytes == 0


def test_trim_is_deferred_on_a_full_disk() -> None:
    """A disk too full to record a trim is not a failure; the next trim removes those segments too."""
    sim = SimulatedLog()
    for _ in range(12):
        sim.append_synced(1, size=3000)
    files = sim.segment_paths()
    sim.disk.capacity_bytes = 0
    sim.log.trim(5)
    sim.executor.run()
    assert (sim.failures, sim.segment_paths()) == ([], files)
    assert sim.log.base.index > 0
    sim.disk.capacity_bytes = None
    sim.log.trim(9)
    sim.append_synced(1)
    assert sim.segment_paths()[-1] == files[-1]
    kept = sim.all_entries()
    sim.power_loss()
    assert sim.all_entries() == kept


def test_releasing_reserved_space_lets_the_log_continue_on_a_full_disk() -> None:
    """After a full disk, the log continues after a restart once the reserve is released."""
    sim = SimulatedLog(reserve_bytes=64 << 10)
    sim.executor.run()
    sim.disk.capacity_bytes = 0
    while not sim.failures:
        sim.append_synced(1, size=9000)
    synced = sim.log.synced_index
    sim.disk.capacity_bytes = sum(
        len(sim.disk.content(sim.directory / name)) for name in sim.disk.names(sim.directory)
    )
    sim.power_loss()
    sim.log.release_reserve()
    sim.append_synced(1, 1, size=9000)
    assert (sim.log.synced_index, sim.failures) == (synced + 2, [])


def test_hung_disk_fails_the_log_at_the_deadline() -> None:
    """No answer within the deadline is a failure, even if the answer comes later."""
    sim = SimulatedLog(stall_s=30.0)
    sim.append_synced(1)
    sim.executor.advance(100)
    assert sim.failures == []
    sim.executor.stalled = True
    sim.append(1)
    sim.executor.advance(20)
    assert (sim.failures, sim.log.waiting_s) == ([], 20)
    sim.append(1)
    sim.executor.advance(9)
    assert sim.failures == []
    sim.executor.advance(1)
    assert sim.failures == ["log write blocked on disk I/O for 30.0 s"]
    sim.executor.stalled = False
    sim.executor.run()
    assert (sim.synced, len(sim.failures)) == ([1], 1)


@pytest.mark.parametrize("pause_s", [29.9, 30.0, 30.6, 45.0])
def test_process_pause_is_not_mistaken_for_a_disk_stall(pause_s: float) -> None:
    """Time passed while the process was suspended, but the disk answered long ago."""
    sim = SimulatedLog(stall_s=30.0)
    sim.append_synced(1)
    sim.executor.stalled = True
    sim.append(1)
    sim.executor.now += pause_s
    sim.executor.advance(0)
    assert sim.failures == []
    sim.executor.advance(0.5)
    sim.executor.stalled = False
    sim.executor.run()
    sim.executor.advance(60)
    assert sim.failures == []
    sim.executor.stalled = True
    sim.append(1)
    sim.executor.now += pause_s
    sim.executor.advance(0)
    sim.executor.advance(1)
    assert len(sim.failures) == 1, "it does not answer"


def test_slow_disk_within_the_deadline_does_not_fail_the_log() -> None:
    """The deadline applies to each answer, not to emptying the queue."""
    sim = SimulatedLog(stall_s=30.0)
    for _ in range(10):
        sim.append(1)
        sim.executor.work()
        sim.append(1)
        sim.executor.advance(20)
        sim.executor.tell()
    assert sim.failures == []
    assert sim.log.synced_index == 19


def test_set_history_raises_if_the_fsync_fails() -> None:
    """`set_history` promises durability when it returns, so it raises instead."""
    sim = SimulatedLog()
    sim.executor.run()
    sim.disk.fail("sync")
    with pytest.raises(DataDirectoryError, match="epoch id cannot be written"):
        sim.log.set_history(b"h" * 16)
    assert len(sim.failures) == 1
    assert sim.log.history_id == b""
    with pytest.raises(DataDirectoryError, match="epoch id cannot be written"):
        sim.log.set_history(b"h" * 16)
    sim.power_loss()
    assert sim.log.history_id == b""


def test_genesis_entry_is_durable_even_without_sync() -> None:
    """Without sync a power loss takes entries, but never the first entry of the log's recorded history, because
    no other history could begin there."""
    sim = SimulatedLog(sync=False)
    sim.log.append(entries(1, 1))
    sim.executor.run()
    sim.log.set_history(b"h" * 16)
    sim.log.append(entries(2, 1))
    sim.executor.run()
    sim.power_loss()
    assert (sim.log.history_id, sim.all_entries()) == (b"h" * 16, entries(1, 1))


def test_a_reset_that_fails_leaves_the_old_log() -> None:
    """A reset that could not be written is not acknowledged."""
    for operation in ("write", "sync", "rename"):
        sim = SimulatedLog()
        old = sim.append_synced(1, 1)
        sim.log.reset(Position(9, 1))
        sim.disk.fail(operation)  # type: ignore[arg-type]
        synced = list(sim.synced)
        sim.executor.run()
        assert (len(sim.failures), sim.synced) == (1, synced)
        sim.power_loss()
        assert sim.all_entries() == old


def test_unexpected_writer_exception_stops_the_log() -> None:
    """Whatever goes wrong in the writer, nothing is acknowledged after it."""
    sim = SimulatedLog()
    sim.executor.run()
    sim.append(1)

    def broken(*_: object) -> None:
        raise ZeroDivisionError("broken")

    sim.disk.on_call = broken
    sim.executor.run()
    assert sim.failures == ["the log cannot be written: ZeroDivisionError('broken')"]


def test_closing_after_a_failure_writes_nothing() -> None:
    """Closing a failed log does not retry the write either."""
    sim = SimulatedLog()
    sim.executor.run()
    sim.disk.fail("sync")
    sim.append(1)
    sim.executor.run()
    calls = sim.disk.calls
    sim.append(1)
    sim.log.close()
    assert sim.disk.calls == calls


def test_close_returns_despite_a_disk_failure() -> None:
    """`close` returns even if the disk fails meanwhile."""
    sim = SimulatedLog()
    sim.append(1)
    sim.disk.fail("sync")
    sim.log.close()
    sim.executor.run()
    assert sim.failures == []


def test_writer_does_not_swallow_a_simulated_crash() -> None:
    """The writer's error handling does not swallow a simulated crash."""
    sim = SimulatedLog()
    sim.append(1)
    sim.disk.crash_at = sim.disk.calls
    with pytest.raises(SimulatedCrash):
        sim.executor.run()
    assert sim.failures == []
