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
from raftkv_client.cli.printing import print_result, printable, progress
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

    The whole file is validated first. Then only keys that differ from the store are written. Raises BadFile.
    """

    def place(rows: list[Row]) -> dict[bytes, Row]:
        return syncing.place(Contents(Format.etcd, rows), b"", prune=False, allow_empty=False)

    counts: Counter[str] = Counter()
    with closing(Spool[Row]()) as spool, closing(LongPlan()) as writes:
        revision = etcd_file.read_parts(parts, spool.add)
        for rows in batches(spool):
            for row in place(rows).values():
                if row.is_leased:
                    typer.echo(printable(etcd_file.leased_note(row)), err=True)

        typer.echo(_LOSSES, err=True)
        if continue_revisions:
            skip_revisions(db, revision)

        with progress("importing") as report:
            for rows in batches(spool):
                plan = syncing.compare(db, place(rows), prune_prefix=None)
                for write in plan.writes:
                    writes.add(write)
                counts.update(count_differences(plan.differences))
                counts.update(unchanged=plan.unchanged, skipped=plan.leased, written=len(plan.writes))
            if not writes.fits_one_transaction():
                writes.check(db)
            revision, counts["transactions"] = writes.write(db, is_guarded=False, report=report)

    revision = revision or plan.revision
    summary = ", ".join(f"{counts[what]:,} {what}" for what in ("added", "changed", "unchanged"))
    summary += f" in {counts['transactions']:,} transactions" if counts["transactions"] > 1 else ""
    print_result({**counts, "revision": revision}, f"{summary}, revision {revision}", as_json=as_json)
