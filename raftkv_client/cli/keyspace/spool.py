"""Spills rows or writes that do not fit into memory to an anonymous temporary file."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterator
from tempfile import SpooledTemporaryFile
from typing import Generic, TypeVar

from raftkv_client.cli.connection_options import CliClient
from raftkv_client.cli.keyspace.dry_run import ask_checks
from raftkv_client.cli.keyspace.syncing import COMMAND_BYTES_MAX, TXN_OPERATIONS_MAX, Plan, Write, apply, parts_of
from raftkv_client.errors import ClientError
from raftkv_client.steps.quotas import require_room

__all__ = ["LongPlan", "Spool", "batches"]

T = TypeVar("T")


class Spool(Generic[T]):
    """An append-only list in a temporary file. Add all items, read them with `batches`, then close it."""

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
    """Read the items back from the spools' temporary files, and yield them in lists of about one transaction's size.

    The byte limit is doubled, since a spooled write also holds the old value, which is not sent.
    """
    batch: list[T] = []
    batch_bytes = 0
    for spool in spools:
        spool.file.seek(0)
        for _number in range(spool.count):
            start = spool.file.tell()
            batch.append(pickle.load(spool.file))  # noqa: S301 - only this process has the file
            batch_bytes += spool.file.tell() - start
            if len(batch) == TXN_OPERATIONS_MAX or batch_bytes > 2 * COMMAND_BYTES_MAX:
                yield batch
                batch = []
                batch_bytes = 0

    if batch:
        yield batch


class LongPlan:
    """A disk-backed list of planned writes. Deletes and shrinking values come first, to free space under a quota."""

    def __init__(self) -> None:
        self._spools = [Spool[Write]() for _each in range(3)]

    def add(self, write: Write) -> None:
        removing, shrinking, others = self._spools
        _key, _before, after = write.difference
        if after is None:
            removing.add(write)
        elif write.growth_bytes < 0:
            shrinking.add(write)
        else:
            others.add(write)

    def __iter__(self) -> Iterator[Plan]:
        return (Plan(writes, 0, 0, 0) for writes in batches(*self._spools))

    def fits_one_transaction(self) -> bool:
        return all(number == 0 and plan.fits_one_transaction for number, plan in enumerate(self))

    def check(self, db: CliClient) -> None:
        """Validate all planned transactions against write checks and quotas. Raises the first rejection."""
        ask_checks(db, (operation for plan in self for each in plan.writes for operation in each.operations()))
        require_room(db.known_quotas(), (part for plan in self for part in parts_of(plan)))

    def write(self, db: CliClient, *, is_guarded: bool, report: Callable[[str], None]) -> tuple[int, int]:
        """Apply all writes. Returns the last revision, or 0 without writes, and the number of transactions."""
        revision = transactions = done = 0
        for plan in self:
            revision, count = apply(db, plan, is_guarded=is_guarded, report=report, before=done)
            transactions = transactions + count
            done = done + len(plan.writes)
        return revision, transactions

    def close(self) -> None:
        for spool in self._spools:
            spool.close()
