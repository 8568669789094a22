"""Holds more rows or writes than fit into memory, in a temporary file without a name."""

from __future__ import annotations

import pickle
from collections.abc import Iterator
from tempfile import SpooledTemporaryFile
from typing import Generic, TypeVar

from raftkv_client.cli.keyspace.syncing import COMMAND_BYTES_MAX, TXN_OPERATIONS_MAX
from raftkv_client.errors import ClientError

__all__ = ["Spool", "batches"]

T = TypeVar("T")


class Spool(Generic[T]):
    """Add all items, then read them with `batches`, and close it."""

    def __init__(self) -> None:
        self.file = SpooledTemporaryFile(COMMAND_BYTES_MAX)  # noqa: SIM115 - see `close`
        self.count = 0

    def add(self, item: T) -> None:
        try:
            pickle.dump(item, self.file)
        except OSError as error:
            raise ClientError(f"cannot write a temporary file: {error.strerror}; set TMPDIR") from error
        self.count += 1

    def close(self) -> None:
        self.file.close()


def batches(*spools: Spool[T]) -> Iterator[list[T]]:
    """Yield the items in lists of about one transaction. A write has two values, of which only one is sent."""
    batch: list[T] = []
    size = 0
    for spool in spools:
        spool.file.seek(0)
        for _number in range(spool.count):
            start = spool.file.tell()
            batch.append(pickle.load(spool.file))  # noqa: S301 - only this process has the file
            size += spool.file.tell() - start
            if len(batch) == TXN_OPERATIONS_MAX or size > 2 * COMMAND_BYTES_MAX:
                yield batch
                batch, size = [], 0
    if batch:
        yield batch
