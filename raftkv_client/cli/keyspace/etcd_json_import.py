"""Imports an etcd JSON export of any size, and optionally advances the store's revision beyond etcd's."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from contextlib import closing
from typing import Final

import typer

from raftkv_client.cli.confirm_changes import count_differences
from raftkv_client.cli.connection_options import CliClient, document
from raftkv_client.cli.formats import etcd_file
from raftkv_client.cli.formats.shared_types import Contents, Format, Row
from raftkv_client.cli.keyspace import syncing
from raftkv_client.cli.keyspace.spool import LongPlan, Spool, batches
from raftkv_client.cli.printing import printable, progress
from raftkv_client.errors import InvalidRequest

__all__ = ["import_etcd", "skip_revisions"]

REVISIONS_SKIPPED: Final = 1_000_000
"""The margin above the export's revision: etcd's revision keeps growing afterwards, if only because leases expire."""
_LOSSES: Final = (
    "note: an import resets versions and the order of creation, and brings no leases or users; `raftkv etcd move` "
    "keeps them"
)


def skip_revisions(db: CliClient, etcds_revision: int) -> None:
    if not etcds_revision:
        raise InvalidRequest("--continue-revisions needs the whole output of `etcdctl get -w json`, with its header")
    db.ask("POST", f"/v1/revision?revision={etcds_revision + REVISIONS_SKIPPED}", read=document)


def import_etcd(db: CliClient, parts: Iterable[bytes], *, continue_revisions: bool, as_json: bool) -> None:
    """Import the output of `etcdctl get -w json`, given as chunks in `parts`, and print a summary.

    The whole file is validated first. Then only keys that differ from the store are written. Rows and writes are kept
    in temporary files, as they may not fit in memory. Raises BadFile.
    """
    with closing(Spool[Row]()) as rows, closing(LongPlan()) as writes:
        etcd_revision = etcd_file.read_parts(parts, rows.add)
        _validate_and_warn(rows)
        if continue_revisions:
            skip_revisions(db, etcd_revision)

        with progress("importing") as report:
            counts, compared_revision = _plan_writes(db, rows, writes)
            if not writes.fits_one_transaction():
                # Validating everything first keeps a write check or a quota from stopping the import halfway.
                writes.check(db)
            written_revision, transaction_count = writes.write(db, is_guarded=False, report=report)

    summary = ", ".join(f"{counts[kind]:,} {kind}" for kind in ("added", "changed", "unchanged"))
    result = {**counts, "transactions": transaction_count}
    syncing.print_applied(result, summary, written_revision or compared_revision, transaction_count, as_json=as_json)


def _index_rows(rows: list[Row]) -> dict[bytes, Row]:
    """Validate the rows, and return them by key. Raises BadFile."""
    return syncing.index_rows(Contents(Format.etcd, rows), b"", prune=False, allow_empty=False)


def _validate_and_warn(rows: Spool[Row]) -> None:
    """Validate all rows, and tell the user what the import leaves out. Raises BadFile."""
    for batch in batches(rows):
        for row in _index_rows(batch).values():
            if row.is_leased:
                typer.echo(printable(etcd_file.leased_note(row)), err=True)
    typer.echo(_LOSSES, err=True)


def _plan_writes(db: CliClient, rows: Spool[Row], writes: LongPlan) -> tuple[Counter[str], int]:
    """Add a write to `writes` for each row that differs from the store.

    Returns the numbers of added, changed and other keys, and the store's revision at the last comparison.
    """
    counts: Counter[str] = Counter()
    for batch in batches(rows):
        plan = syncing.compare(db, _index_rows(batch), prune_prefix=None)
        for write in plan.writes:
            writes.add(write)
        counts.update(count_differences(plan.differences))
        counts.update(unchanged=plan.unchanged, skipped=plan.leased, written=len(plan.writes))
    return counts, plan.revision
