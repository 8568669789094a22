"""Serves a disk image in memory through FUSE, with a delay for each write: `python fuse_image.py FILE WRITE_MS`.

The simulator shares its cores with the servers under test. nbdkit and libfuse pass each request between threads,
which distorts their latency, so this program speaks the kernel's protocol, fuse(4), in one thread.
It exits when the file is unmounted.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import select
import sys
import time
from collections import deque
from enum import IntEnum
from stat import S_IFREG
from struct import Struct
from typing import Final

from raftkv_server._util.memory_files import create_memory_file

IMAGE_BYTES: Final = 16 << 30
WRITE_BYTES_MAX: Final = 1 << 20
QUEUE_DEPTH: Final = 128
PROTOCOL_VERSION: Final = (7, 28)
ASYNC_READ, BIG_WRITES, ASYNC_DIO, MAX_PAGES = 1, 1 << 5, 1 << 15, 1 << 22
ATTRIBUTES_VALID_S: Final = 86_400

REQUEST: Final = Struct("=4xIQ24x")  # opcode, request id
EXTENT: Final = Struct("=8xQI20x")  # offset and size of a read or write
RESPONSE: Final = Struct("=IiQ")  # length, negated errno, request id
INIT_RESULT: Final = Struct("=II4xIHHI4xH34x")  # version, flags, two queue limits, largest write in bytes and pages
GETATTR_RESULT: Final = Struct("=Q16xQ44xII20x")  # validity, size, mode, links
OPEN_RESULT: Final = Struct("=16x")
WRITE_RESULT: Final = Struct("=I4x")  # size


class Opcode(IntEnum):
    FORGET = 2
    GETATTR = 3
    OPEN = 14
    READ = 15
    WRITE = 16
    INIT = 26
    INTERRUPT = 36


class ImageServer:
    """Handles the kernel's requests for one file. Only the response to a write is delayed, so writes overlap."""

    def __init__(self, device: int, write_s: float) -> None:
        self._device = device
        self._write_s = write_s
        self._image = create_memory_file(b"image")
        os.ftruncate(self._image, IMAGE_BYTES)
        self._buffer = memoryview(bytearray(WRITE_BYTES_MAX + mmap.PAGESIZE))
        self._writes: deque[tuple[float, int, int]] = deque()

    def serve(self) -> None:
        """Run until the file is unmounted."""
        try:
            while True:
                wait_s = max(0.0, self._writes[0][0] - time.monotonic()) if self._writes else None
                if select.select([self._device], [], [], wait_s)[0]:
                    self._handle(self._buffer[: os.readv(self._device, [self._buffer])])
                while self._writes and self._writes[0][0] <= time.monotonic():
                    _due, request_id, size = self._writes.popleft()
                    self._respond(request_id, WRITE_RESULT.pack(size))
        except OSError as error:
            if error.errno not in (errno.ENODEV, errno.ENOENT):  # those of a read and a response after the unmount
                raise

    def _handle(self, request: memoryview) -> None:
        opcode, request_id = REQUEST.unpack_from(request)
        match opcode:
            case Opcode.WRITE:
                offset, size = EXTENT.unpack_from(request, REQUEST.size)
                self._writes.append((time.monotonic() + self._write_s, request_id, size))
                os.pwrite(self._image, request[REQUEST.size + EXTENT.size :], offset)
            case Opcode.READ:
                offset, size = EXTENT.unpack_from(request, REQUEST.size)
                self._respond(request_id, os.pread(self._image, size, offset))
            case Opcode.INIT:
                flags = ASYNC_READ | BIG_WRITES | ASYNC_DIO | MAX_PAGES
                limits = (QUEUE_DEPTH, QUEUE_DEPTH, WRITE_BYTES_MAX, WRITE_BYTES_MAX // mmap.PAGESIZE)
                self._respond(request_id, INIT_RESULT.pack(*PROTOCOL_VERSION, flags, *limits))
            case Opcode.GETATTR:
                self._respond(request_id, GETATTR_RESULT.pack(ATTRIBUTES_VALID_S, IMAGE_BYTES, S_IFREG | 0o600, 1))
            case Opcode.OPEN:
                self._respond(request_id, OPEN_RESULT.pack())
            case Opcode.FORGET | Opcode.INTERRUPT:  # these have no response
                pass
            case _:  # for a flush or sync, the kernel takes this as success and sends no further ones
                self._respond(request_id, b"", errno.ENOSYS)

    def _respond(self, request_id: int, result: bytes, error: int = 0) -> None:
        os.write(self._device, RESPONSE.pack(RESPONSE.size + len(result), -error, request_id) + result)


def mount(file: str) -> int:
    """Mount a FUSE file system on an existing file, and return the descriptor of its requests. Needs root."""
    device = os.open("/dev/fuse", os.O_RDWR)
    options = f"fd={device},rootmode={S_IFREG:o},user_id=0,group_id=0".encode()
    if ctypes.CDLL(None, use_errno=True).mount(b"raftkv-bench", os.fsencode(file), b"fuse", 0, options):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), file)
    return device


if __name__ == "__main__":
    ImageServer(mount(sys.argv[1]), float(sys.argv[2]) / 1_000).serve()
