"""Holds more rows or writes than fit into memory, in a temporary file without a name."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterator
from tempfile import SpooledTemporaryFile
from typing import Generic, TypeVar

from raftkv_client.cli.asking import CliClient
from raftkv_client.cli.keyspace.preview import ask_checks
from raftkv_client.cli.keyspace.syncing import COMMAND_BYTES_MAX, TXN_OPERATIONS_MAX, Plan, Write, apply, parts_of
from raftkv_client.errors import ClientError
from raftkv_client.steps.quotas import require_room

__all__ = ["LongPlan", "Spool", "batches"]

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


class LongPlan:
    """Any number of writes. Removals come first, then values that shrink, which makes room under a quota."""

    def __init__(self) -> None:
        self._spools = [Spool[Write]() for _each in range(3)]

    def add(self, write: Write) -> None:
        removing, shrinking, others = self._spools
        (removing if write.difference[2] is None else shrinking if write.growth_bytes < 0 else others).add(write)

    def __iter__(self) -> Iterator[Plan]:
        return (Plan(writes, 0, 0, 0) for writes in batches(*self._spools))

    def fits_one_transaction(self) -> bool:
        return all(number == 0 and plan.fits_one_transaction for number, plan in enumerate(self))

    def check(self, db: CliClient) -> None:
        """Raise the error of a write check or quota that would refuse a part."""
        ask_checks(db, (operation for plan in self for each in plan.writes for operation in each.operations()))
        require_room(db.known_quotas(), (part for plan in self for part in parts_of(plan)))

    def write(self, db: CliClient, *, is_guarded: bool, report: Callable[[str], None]) -> tuple[int, int]:
        """Like `apply`; the revision is 0 if there are no writes."""
        revision = transactions = done = 0
        for plan in self:
            revision, count = apply(db, plan, is_guarded=is_guarded, report=report, before=done)
            transactions, done = transactions + count, done + len(plan.writes)
        return revision, transactions

    def close(self) -> None:
        for spool in self._spools:
            spool.close()
