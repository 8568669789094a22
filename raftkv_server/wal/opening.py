"""Opens a directory's log, or creates it.

Creation writes the pointer file last: without it, nothing was acknowledged yet.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final

from raftkv_core.errors import DataDirectoryError, DirectoryFull, LogDamaged
from raftkv_core.values import Position
from raftkv_server._util.error_advice import advice_for
from raftkv_server.wal.disk import Disk
from raftkv_server.wal.format import FRAME_ALIGN, MAGIC, Ballot, encode_frame, segment_seed
from raftkv_server.wal.pointer_file import ID_BYTES, POINTER_NAME, REPLACE, Pointer, PointerFile
from raftkv_server.wal.recovery import Recovered, recover
from raftkv_server.wal.reserve import Reserve
from raftkv_server.wal.segments import SegmentFiles, is_full, segment_name, segment_numbers

__all__ = ["open_directory"]

_FIRST: Final = 1


def open_directory(
    disk: Disk,
    directory: Path,
    reserve: Reserve,
    segment_bytes: int,
    random_bytes: Callable[[int], bytes],
    *,
    sync: bool,
) -> tuple[bool, PointerFile, Recovered]:
    """Open or create the log. Returns whether it is new, its pointer and its contents. Raises the errors of
    `DurableLog`."""
    try:
        disk.make_directory(directory)
        # Until this sync, a power loss could undo a rename that a killed process did not complete.
        disk.sync_directory(directory)
        found = PointerFile.load(disk, directory)
        pointer = found or _create(disk, directory, segment_bytes, random_bytes)
        reserve.hold()
        return found is None, pointer, recover(disk, directory, pointer.value, segment_bytes, sync=sync)
    except OSError as error:
        if is_full(error):
            raise DirectoryFull(
                f"the log in {directory} cannot be opened: the disk is full; free some space"
            ) from error
        advice = advice_for(error) or "check the disk and the directory's owner"
        raise DataDirectoryError(f"the log in {directory} cannot be opened: {error}; {advice}") from error


def _create(disk: Disk, directory: Path, segment_bytes: int, random_bytes: Callable[[int], bytes]) -> PointerFile:
    """Create an empty log: its first segment file, and then the pointer file that names that segment.

    Leftovers of an interrupted creation are replaced. Raises LogDamaged if the directory has segments that were
    written to later, which means that an existing log has lost its pointer file.
    """
    for number in segment_numbers(disk.names(directory)):
        if number != _FIRST or _was_used(disk, directory / segment_name(number)):
            raise LogDamaged(
                f"{directory / POINTER_NAME} is missing, but log segment {segment_name(number)} was in use; "
                f"put the file back, or {REPLACE}"
            )

    log_id = random_bytes(ID_BYTES)
    segment = SegmentFiles(disk, directory, segment_bytes, []).make(_FIRST)
    try:
        base = Position(0, 0)
        frame = encode_frame(
            segment_seed(log_id, _FIRST),
            1,
            base.index + 1,
            [],
            base=base,
            state=Ballot(0, None),
            room_bytes=segment.size,
        )
        segment.file.write(0, frame, sync=True)
    finally:
        segment.file.close()

    pointer = PointerFile(disk, directory, Pointer(log_id, b"", _FIRST))
    pointer.update()
    return pointer


def _was_used(disk: Disk, path: Path) -> bool:
    """Return whether a segment file was written to after the log's creation, that is, has a second frame.

    Creating a log writes only the first frame, and then the pointer file.
    """
    file = disk.open(path)
    try:
        return file.read(FRAME_ALIGN, len(MAGIC)) == MAGIC
    finally:
        file.close()
