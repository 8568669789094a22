"""Unpacks etcd snapshots that a backup job has compressed with gzip or zip."""

from __future__ import annotations

import gzip
import shutil
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Final

from raftkv_core.errors import StreamInvalid
from raftkv_server.backups import scratch_folder
from raftkv_transport_etcd.migration.bolt import is_bolt

__all__ = ["is_archive", "unpacked"]

UNPACKED_BYTES_MAX: Final = 16 << 30
"""The limit on the unpacked size: twice the largest database that etcd recommends."""
_GZIP: Final = b"\x1f\x8b"
_ZIP: Final = b"PK\x03\x04"
_CHUNK_BYTES: Final = 1 << 20
_REMEDY: Final = "unpack it yourself, and pass the plain file"
_UNREADABLE: Final = (gzip.BadGzipFile, zipfile.BadZipFile, zlib.error, EOFError, ValueError, RuntimeError)
"""Errors from a bad archive. zipfile raises the last two for a corrupt file name and an encrypted file."""


def is_archive(path: Path) -> bool:
    return path.is_file() and _read_magic(path).startswith((_GZIP, _ZIP))


@contextmanager
def unpacked(path: Path) -> Iterator[Path]:
    """Yield the snapshot's path, unpacking an archive to a temporary file. Raises StreamInvalid or OSError."""
    if not is_archive(path):
        yield path
        return
    with scratch_folder() as folder:
        plain = folder / "snapshot"
        try:
            _unpack(path, plain)
        except _UNREADABLE as error:
            raise StreamInvalid(f"{path} cannot be unpacked: {error}. Copy it again, or {_REMEDY}") from None
        yield plain


def _unpack(path: Path, to: Path) -> None:
    """Unpack an archive to the file `to`, within a size limit. Raises StreamInvalid unless it holds a snapshot."""
    bytes_max = min(UNPACKED_BYTES_MAX, shutil.disk_usage(to.parent).free // 2)
    with _open_content(path) as content, to.open("wb") as file:
        while chunk := content.read(_CHUNK_BYTES):
            if file.tell() + len(chunk) > bytes_max:
                raise StreamInvalid(
                    f"{path} unpacks to over {bytes_max:,} bytes, and the limit is {UNPACKED_BYTES_MAX >> 30} GiB or "
                    f"half of the free space in TMPDIR; {_REMEDY}"
                )
            file.write(chunk)

    if not is_bolt(to):
        raise StreamInvalid(f"{path} holds something other than a snapshot of etcd; {_REMEDY}")


@contextmanager
def _open_content(path: Path) -> Iterator[IO[bytes] | gzip.GzipFile]:
    """Open the one file in a gzip or zip archive for reading. Raises StreamInvalid."""
    if _read_magic(path).startswith(_GZIP):
        with gzip.open(path) as stream:
            yield stream
        return

    with zipfile.ZipFile(path) as archive:
        files = [each for each in archive.infolist() if each.file_size]
        if len(files) != 1:
            raise StreamInvalid(f"{path} holds {len(files)} files instead of one; {_REMEDY}")
        if files[0].compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):  # others take unbounded memory
            raise StreamInvalid(f"{path} is not compressed with deflate; {_REMEDY}")
        with archive.open(files[0]) as member:
            yield member


def _read_magic(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(len(_ZIP))
