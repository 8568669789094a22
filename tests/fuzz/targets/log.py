"""The log's pointer and segments. An input is the pointer, then frames without their padding.

Checksums are repaired, or no change would reach the decoder; one that is 0 stays wrong. A frame that opens a segment
begins the next file.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterator

from raftkv_core.errors import DataDirectoryError
from raftkv_server.wal.format import FRAME_ALIGN, HEADER_BYTES, MAGIC, segment_seed
from raftkv_server.wal.pointer_file import POINTER_NAME
from raftkv_server.wal.segments import segment_name
from raftkv_testing.simulation.disk import SimDisk
from raftkv_testing.simulation.log import SimulatedLog

EXPECTED = {"opened", "cut", "refused"}
_NO_CHECKSUM = bytes(4)
_FLAGS_AT = 36


def run(data: bytes) -> str:
    disk = SimDisk()
    disk.make_directory(SimulatedLog.directory)
    for name, content in _files(data).items():
        disk.open(SimulatedLog.directory / name, create=True).write(0, content, sync=True)
    try:
        sim = SimulatedLog(disk)
        entries = sim.all_entries()
    except DataDirectoryError:
        return "refused"
    outcome = "cut" if sim.log.cuts else "opened"
    assert [entry.index for entry in entries] == [*range(sim.log.first_index, sim.log.last_index + 1)]
    sim.kill()
    assert sim.all_entries() == entries, "a second start reads other entries than the first"
    return outcome


def _files(data: bytes) -> dict[str, bytes]:
    pointer, *frames = data.split(MAGIC)
    files = {POINTER_NAME: _repair(pointer, 4, zlib.crc32(pointer[8:]))}
    number = 0
    for rest in frames:
        frame = (MAGIC + rest).ljust(HEADER_BYTES, b"\0")
        frame += bytes(-len(frame) % FRAME_ALIGN)
        number += frame[_FLAGS_AT] & 1 or not number
        seed = segment_seed(pointer[12:28], number)
        (payload_bytes,) = struct.unpack_from("<I", frame, 12)
        frame = _repair(frame, 8, zlib.crc32(frame[HEADER_BYTES : HEADER_BYTES + payload_bytes], seed))
        frame = _repair(frame, 4, zlib.crc32(frame[8:HEADER_BYTES], seed))
        files[segment_name(number)] = files.get(segment_name(number), b"") + frame
    # A segment has room after its frames, or it would count as cut short.
    return {name: content + bytes(FRAME_ALIGN) * (name != POINTER_NAME) for name, content in files.items()}


def _repair(data: bytes, at: int, checksum: int) -> bytes:
    return data if data[at : at + 4] == _NO_CHECKSUM else data[:at] + struct.pack("<I", checksum) + data[at + 4 :]


def seeds() -> Iterator[bytes]:
    sim = SimulatedLog()
    for step in (
        lambda: sim.append(1, 1),
        lambda: sim.log.set_state(2, "node2"),
        lambda: sim.append(2, 2, 2),
        lambda: sim.log.truncate(4),
        lambda: sim.append(2),
        lambda: sim.log.set_history(b"h" * 16),
        lambda: sim.append(2),
    ):
        step()
        sim.executor.run()
        content = b"".join(map(sim.disk.content, sim.segment_paths()))
        frames = [MAGIC + rest.rstrip(b"\0") for rest in content.split(MAGIC)[1:]]
        pointer = sim.disk.content(sim.directory / POINTER_NAME)
        yield pointer + b"".join(frames)
        for spoiled in (len(frames) - 1, 1):
            yield pointer + b"".join(
                frame[:8] + _NO_CHECKSUM + frame[12:] if at == spoiled else frame for at, frame in enumerate(frames)
            )
