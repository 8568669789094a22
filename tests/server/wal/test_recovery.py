"""The log repairs a crash, refuses damage, and never confuses the two."""

from __future__ import annotations

import contextlib
import random
import struct
import zlib
from pathlib import Path

import pytest

from raftkv_core.errors import DataDirectoryError, DirectoryFull, LogDamaged
from raftkv_core.interfaces.consensus import Position
from raftkv_server.wal.format import FRAME_ALIGN, HEADER_BYTES, decode_header, encode_frame, segment_seed
from raftkv_testing.simulation.disk import SimDisk, SimulatedCrash
from raftkv_testing.simulation.log import SimulatedLog, entries


def frames(sim: SimulatedLog, path: Path) -> list[int]:
    """Return the offsets of the frames in a segment that was not reused."""
    content = sim.disk.content(path)
    return [offset for offset in range(0, len(content), FRAME_ALIGN) if content[offset : offset + 4] == b"RKLF"]


def filled_log(groups: int = 9, **options: object) -> SimulatedLog:
    sim = SimulatedLog(**options)  # type: ignore[arg-type]
    for _ in range(groups):
        sim.append_synced(1, size=3000)
    return sim


@pytest.mark.parametrize("byte", [0, 5, 9, 17, 25, 33, HEADER_BYTES, HEADER_BYTES + 100, 3000])
def test_flipped_bit_before_the_last_frame_is_reported_as_corruption(byte: int) -> None:
    """Damage anywhere in synced data raises an error with file and offset, and nothing is changed."""
    sim = filled_log()
    places = [(path, offset) for path in sim.segment_paths() for offset in frames(sim, path)]
    assert len({path for path, _ in places}) > 2
    if byte > HEADER_BYTES:
        del places[0]  # the first frame has no entries, and padding follows it
    for path, offset in places[:-1]:
        sim.disk.damage(path, offset + byte)
        before = {path: sim.disk.content(path) for path in sim.segment_paths()}
        with pytest.raises(LogDamaged) as raised:
            sim.kill()
        assert f"{path} at offset {offset}:" in str(raised.value)
        assert {path: sim.disk.content(path) for path in sim.segment_paths()} == before
        sim.disk.damage(path, offset + byte)
    sim.kill()
    assert sim.log.last_index == 9


@pytest.mark.parametrize("byte", [0, 5, 20, HEADER_BYTES + 100])
def test_torn_last_frame_is_truncated(byte: int) -> None:
    """A frame that a crash spoiled was never acknowledged, so it is cut and the log continues there."""
    sim = filled_log()
    path = sim.segment_paths()[-2]
    offset = frames(sim, path)[-1]
    assert len(frames(sim, sim.segment_paths()[-1])) == 0
    sim.disk.damage(path, offset + byte)
    sim.kill()
    assert sim.log.last_index == 8
    assert len(sim.log.cuts) == (byte > HEADER_BYTES)
    new = sim.append_synced(2, 2)
    sim.power_loss()
    assert sim.all_entries()[-2:] == new
    assert sim.log.last_index == 10


def test_truncated_frame_does_not_reappear() -> None:
    """A cut frame leaves nothing that a later recovery could mistake for a frame or for damage."""
    for seed in range(60):
        choice = random.Random(seed)
        sim = filled_log(groups=choice.randrange(1, 4))
        for _ in range(4):
            kept = sim.all_entries()
            sim.append(1, size=choice.choice([10, 3000, 9000, 14000]))
            sim.disk.crash_at = sim.disk.calls + choice.randrange(1, 8)
            with contextlib.suppress(SimulatedCrash):
                while True:
                    sim.executor.run()
                    sim.append(1, size=choice.choice([10, 3000]))
            synced = sim.log.synced_index
            sim.power_loss(choice)
            assert sim.log.last_index >= synced
            assert sim.all_entries()[: len(kept)] == kept


def cut_file(sim: SimulatedLog, path: Path, size: int) -> None:
    kept = sim.disk.content(path)[:size]
    sim.disk.remove(path)
    sim.disk.open(path, create=True).write(0, kept, sync=True)


@pytest.mark.parametrize("groups", [2, 4, 9, 10])
def test_truncated_segment_file_is_refused(groups: int) -> None:
    """A cut that takes any synced frame is refused at every start, with the commands that help."""
    whole = filled_log(groups)
    for path in whole.segment_paths():
        for size in [offset + more for offset in frames(whole, path) for more in (0, 7, HEADER_BYTES + 1)]:
            sim = filled_log(groups)
            cut_file(sim, path, size)
            for _ in range(2):
                with pytest.raises(LogDamaged, match=r"raftkv members replace.*raftkv restore"):
                    sim.kill()


@pytest.mark.parametrize(("place", "size"), [(-1, 0), (-1, 5000), (-2, 2 * FRAME_ALIGN + 100)])
def test_log_loses_no_entries_if_only_unused_segment_space_is_truncated(place: int, size: int) -> None:
    """The log goes on after its spare file, or the empty end of its newest one, was cut."""
    sim = filled_log(9)
    kept = sim.all_entries()
    cut_file(sim, sim.segment_paths()[place], size)
    for _ in range(5):
        sim.kill()
        assert sim.all_entries() == kept
        kept += sim.append_synced(1)


@pytest.mark.parametrize("segment_bytes", [8 << 10, 64 << 10])
def test_log_opens_with_another_segment_size(segment_bytes: int) -> None:
    """A log opens with larger or smaller segments than it was written with, however full its newest one is."""
    for groups in range(1, 9):
        sim = filled_log(groups)
        sim.disk.kill()
        assert SimulatedLog(sim.disk, segment_bytes=segment_bytes).log.last_index == groups


def test_a_missing_middle_segment_is_refused() -> None:
    """A segment that somebody removed is damage, not the end of the log."""
    for place in range(1, 4):
        sim = filled_log(12)
        missing = sim.segment_paths()[place]
        sim.disk.remove(missing)
        with pytest.raises(LogDamaged, match=f"{missing.name}, a segment of the log, is missing"):
            sim.kill()


def test_a_missing_first_segment_is_refused() -> None:
    """The log does not quietly begin later than it did."""
    sim = filled_log()
    first = sim.segment_paths()[0]
    sim.disk.remove(first)
    with pytest.raises(LogDamaged, match=first.name):
        sim.kill()


def test_missing_pointer_file_is_refused_if_the_log_has_entries() -> None:
    """A log that lost its pointer is never replaced by an empty one."""
    for groups in (1, 9):
        sim = filled_log(groups)
        sim.disk.remove(sim.directory / "pointer")
        with pytest.raises(LogDamaged, match="pointer is missing"):
            sim.kill()


def test_corrupt_pointer_file_is_refused() -> None:
    """A flipped bit in the pointer file raises an error that names it."""
    sim = filled_log()
    pointer = sim.directory / "pointer"
    for offset in range(len(sim.disk.content(pointer))):
        sim.disk.damage(pointer, offset)
        with pytest.raises(LogDamaged, match="pointer"):
            sim.kill()
        sim.disk.damage(pointer, offset)


def test_pointer_file_with_an_unknown_format_is_refused() -> None:
    """A release that does not know the format says so before it touches anything."""
    sim = filled_log()
    pointer = sim.directory / "pointer"
    body = bytearray(sim.disk.content(pointer)[8:])
    body[0] = 2
    sim.disk.damage(pointer, 4, zlib.crc32(body).to_bytes(4, "little") + body)
    with pytest.raises(DataDirectoryError, match="log format 2, this release reads 1"):
        sim.kill()


def test_a_frame_of_another_format_is_refused() -> None:
    """A frame from a newer release is not taken for an unfinished one."""
    sim = filled_log(2)
    path = sim.segment_paths()[0]
    offset = frames(sim, path)[-1]
    seed = segment_seed((1).to_bytes(16, "little"), 1)
    header = bytearray(sim.disk.content(path)[offset : offset + HEADER_BYTES])
    assert decode_header(seed, bytes(header)) is not None
    header[37] = 9
    struct.pack_into("<I", header, 4, zlib.crc32(header[8:], seed))
    sim.disk.damage(path, offset, bytes(header))
    with pytest.raises(DataDirectoryError, match="log format 9"):
        sim.kill()


def test_frame_that_leaves_a_gap_is_refused() -> None:
    """A frame with valid checksums that leaves a gap raises an error, and is not applied."""
    sim = filled_log(2)
    path = sim.segment_paths()[0]
    last = frames(sim, path)[-1]
    seed = segment_seed((1).to_bytes(16, "little"), 1)
    sequence = decode_header(seed, sim.disk.content(path)[last : last + HEADER_BYTES]).sequence  # type: ignore[union-attr]
    for first in (0, 4):
        frame = encode_frame(seed, sequence + 1, first, entries(first, 1))
        sim.disk.damage(path, last + FRAME_ALIGN, bytes(frame))
        with pytest.raises(LogDamaged, match=f"begins at entry {first}, which does not fit"):
            sim.kill()


def test_entry_data_that_resembles_a_frame_is_not_parsed_as_one() -> None:
    """Data that holds a copy of the log's own frames is data."""
    sim = filled_log(2, segment_bytes=64 << 10)
    copy = sim.disk.content(sim.segment_paths()[0])[: 4 * FRAME_ALIGN]
    # Pad the entry so that the copy starts at a frame boundary.
    sim.log.append([entries(3, 1)[0]._replace(data=bytes(FRAME_ALIGN - HEADER_BYTES - 13) + copy)])
    sim.disk.crash_at = sim.disk.calls + 2
    with pytest.raises(SimulatedCrash):
        sim.executor.run()
    path = sim.segment_paths()[0]
    offset = frames(sim, path)[3]
    sim.disk.damage(path, offset)
    sim.kill()
    assert sim.log.last_index == 2
    new = sim.append_synced(1)
    sim.kill()
    assert sim.all_entries()[2:] == new


def test_corruption_after_open_is_detected_on_read() -> None:
    """A read reports damage that happened after the log was opened, with file and offset, and stops the node."""
    sim = filled_log(cache_bytes=0)
    path = sim.segment_paths()[0]
    offset = frames(sim, path)[1]
    sim.disk.damage(path, offset + 500)
    with pytest.raises(LogDamaged, match=f"{path.name} at offset {offset}: the frame with the entries 1 to 1"):
        sim.log.read(1, 100)
    assert "raftkv members replace" in str(sim.log.failure)
    assert sim.log.read(2, 1)[0].index == 2


def test_open_removes_segments_of_an_unfinished_trim() -> None:
    """Opening removes any segments that a crash left below the first one that the pointer names."""
    for seed in range(20):
        sim = filled_log(16)
        new = sim.all_entries()
        sim.log.trim(13)
        base = sim.log.base
        sim.executor.run()
        sim.disk.power_loss(random.Random(seed))
        sim.open()
        assert sim.log.base == base
        assert sim.all_entries() == new[base.index :]
        assert sim.log.figures()["segments_retired"] <= 2


def test_discarding_retired_segments_leaves_only_a_file_for_the_next_segment() -> None:
    """The log frees the space of trimmed segments, keeps its entries, and needs no new space to continue."""
    sim = filled_log(16)
    sim.log.trim(13)
    sim.log.discard_retired()
    sim.executor.run()
    assert len(sim.segment_paths()) == sim.log.figures()["segments"] + 1
    assert sim.log.wanted_bytes == 0

    entries = sim.all_entries()
    sim.disk.power_loss(random.Random(0))
    sim.open()
    assert sim.all_entries() == entries


def test_an_interrupted_reset_leaves_the_old_log_or_the_new_one() -> None:
    """Until the pointer is switched the old log is there in full."""
    seen = set()
    for call in range(30):
        sim = filled_log(3)
        old = sim.all_entries()
        sim.log.set_history(b"h" * 16)
        sim.log.reset(Position(50, 3), b"i" * 16)
        sim.disk.crash_at = sim.disk.calls + call
        with contextlib.suppress(SimulatedCrash):
            sim.executor.run()
        sim.power_loss(random.Random(call))
        came_back = (sim.log.base, sim.log.history_id, sim.all_entries())
        assert came_back in [(Position(0, 0), b"h" * 16, old), (Position(50, 3), b"i" * 16, [])]
        seen.add(came_back[0])
        assert sim.append_synced(9)[0] == sim.all_entries()[-1]
    assert len(seen) == 2


def test_opening_on_a_full_disk_works() -> None:
    """A node whose disk is full can still open its log, to free something."""
    sim = filled_log(3, reserve_bytes=10_000)
    sim.disk.capacity_bytes = 0
    sim.disk.remove(sim.directory / "reserve")
    sim.power_loss()
    assert sim.log.last_index == 3
    assert sim.log.figures()["reserve_bytes"] == 0
    assert not sim.log.restore_reserve()


def test_creating_a_log_on_a_full_disk_raises_a_distinct_error() -> None:
    """A full disk gets its own error, unlike a failed one, because the log starts once there is room."""
    disk = SimDisk(capacity_bytes=0)
    with pytest.raises(DirectoryFull, match="free some space"):
        SimulatedLog(disk)
    disk.capacity_bytes = None
    assert SimulatedLog(disk).log.created


def test_open_error_reports_the_unusable_directory() -> None:
    """An I/O error at open is one line with the directory, not a traceback."""
    sim = filled_log(1)
    for operation in ("open", "read", "sync", "sync_directory"):
        sim.disk.kill()
        sim.disk.fail(operation)  # type: ignore[arg-type]
        with pytest.raises(DataDirectoryError, match="/data/log"):
            sim.open()


def test_entries_written_without_sync_are_durable_once_the_log_reopens_with_sync() -> None:
    """After `log.sync` is turned on, a power loss keeps the entries of all earlier segments too."""
    sim = filled_log(sync=False)
    written = sim.all_entries()
    sim.options["sync"] = True
    sim.kill()
    sim.power_loss()
    assert sim.all_entries() == written
