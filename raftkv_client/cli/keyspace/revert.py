"""`raftkv revert`: bring keys back to an older state, from the history or from the backups.

The node computes the diff of a prefix against its history. The command computes the diff itself for a single key, and
for backups, which no node can decrypt.
"""

from __future__ import annotations

import heapq
import os
import shlex
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing
from itertools import groupby
from operator import itemgetter
from typing import Annotated, NamedTuple

import typer

from raftkv_client.cli.backup_reader_loading import find_backups
from raftkv_client.cli.confirm_changes import Difference, Yes, confirm, count_differences, print_differences
from raftkv_client.cli.connection_options import CliClient, Connect, Json, client_command
from raftkv_client.cli.keyspace import syncing
from raftkv_client.cli.keyspace.dry_run import ask_checks, operation_of
from raftkv_client.cli.keyspace.spool import LongPlan
from raftkv_client.cli.missing_store import IfMissing
from raftkv_client.cli.point_in_time import resolve_revision
from raftkv_client.cli.printing import print_result, printable, progress
from raftkv_client.errors import Compacted, InvalidRequest
from raftkv_client.steps.history import check_quotas, check_room
from raftkv_client.values import Entry, octets

__all__ = ["revert"]


class _Preview(NamedTuple):
    """The summary of a planned revert. Calling `write` applies the revert and returns the last revision."""

    counts: dict[str, int]
    leased: int
    transactions: str
    """The number of transactions, as text; "" for a single transaction."""
    revision: int
    write: Callable[[], int]


@client_command
def revert(
    connect: Connect,
    prefix: Annotated[str, typer.Argument(help="Keys that begin with this; '' for all keys.", show_default=False)],
    *,
    to: Annotated[
        str,
        typer.Option(
            "--to", metavar="REVISION|TIME", help='A revision, or a time such as "10 min ago".', show_default=False
        ),
    ],
    exact: Annotated[bool, typer.Option("--exact", help="Only this key, not those that begin with it.")] = False,
    from_backups: Annotated[
        bool, typer.Option("--from-backups", help="Read that time from the backups, with the variables of admin.env.")
    ] = False,
    epoch: Annotated[
        str | None,
        typer.Option("--epoch", help="With --from-backups: another epoch than the cluster's.", show_default=False),
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show the difference.")] = False,
    yes: Yes = False,
    as_json: Json = False,
) -> None:
    """Bring keys back to an older state, as a new change.

    Shows the difference and asks first. Fails if a key with the prefix is created,
    changed or deleted meanwhile; with --from-backups, only if it is among those
    shown. Keys with leases are left alone.
    """
    if epoch and not from_backups:
        raise InvalidRequest("--epoch needs --from-backups")

    key = os.fsencode(prefix)
    is_revision = to.isascii() and to.isdigit()
    revision = None
    with connect(if_missing=IfMissing.READ_EMPTY) as db, ExitStack() as stack:
        if from_backups:
            backups = find_backups()
            if backups is None:
                raise InvalidRequest(
                    "--from-backups needs the server; in its checkout, run `pip install '.[backup]'`, "
                    "or the same with `uv tool install --force`"
                )
            preview = _compare(db, key, backups.read_entries(db, key, to, epoch), stack, exact=exact, err=as_json)
        else:
            try:
                revision = int(to) if is_revision else resolve_revision(db, None, to)
                assert revision is not None
                if exact:
                    older = db.range(start=key, end=key + b"\0", revision=revision)
                    preview = _compare(db, key, older, stack, exact=True, err=as_json)
                else:
                    preview = _plan_on_node(db, key, revision, err=as_json)
            except Compacted as error:
                words = [prefix, "--exact"] if exact else [prefix]
                words += ["--to", "TIME" if is_revision else to, *db.options]
                error.args = (
                    f"{error}; with automatic backups, run `raftkv revert {shlex.join(words)} --from-backups`",
                )
                raise

        if preview.transactions:
            typer.echo(
                f"This takes {preview.transactions} transactions, and readers see the states between them. If one "
                "fails, run the command again for the rest.",
                err=True,
            )

        summary = ", ".join(f"{count:,} {what}" for what, count in preview.counts.items())
        newest = preview.revision
        if not any(preview.counts.values()):
            summary = "nothing to revert"
        elif dry_run:
            summary = f"dry run: {summary}"
        else:
            confirm(f"Revert to {'the backup' if from_backups else f'revision {revision}'} ({summary})?", yes=yes)
            with progress("reverting"):
                newest = preview.write()

    result = {**preview.counts, "leased": preview.leased, "to": revision, "revision": newest}
    print_result(result, f"{summary}, revision {newest}", as_json=as_json)


def _plan_on_node(db: CliClient, prefix: bytes, to: int, *, err: bool) -> _Preview:
    """Have the node plan the revert of a prefix, print the differences, and check that the plan can be applied."""
    with progress("comparing"):
        plan = db.plan_revert(prefix, to)
    differences = [Difference(octets(key), current, old) for key, current, old in plan.changes]
    print_differences(differences, err=err)
    for key in plan.leased:
        _note_leased(key)

    check_room(plan)
    ask_checks(db, map(operation_of, differences))
    check_quotas(plan, db.known_quotas())
    counts = count_differences(differences)
    transactions = f"{plan.transactions:,}" if plan.transactions > 1 else ""
    return _Preview(counts, len(plan.leased), transactions, plan.revision, lambda: db.revert(plan, in_parts=True))


def _compare(
    db: CliClient, prefix: bytes, older: Iterable[Entry], stack: ExitStack, *, exact: bool, err: bool
) -> _Preview:
    """Print how the `older` entries differ from the current keys, and prepare the writes that restore them."""
    writes = stack.enter_context(closing(LongPlan()))
    current = db.range(start=prefix, end=prefix + b"\0") if exact else db.range(prefix)
    leased = 0
    selected = (each for each in older if not exact or octets(each.key) == prefix)
    for key, old, now in _pairs(selected, current):
        if old and now and (old.value, old.content_type) == (now.value, now.content_type):
            continue
        leased_entry = next((each for each in (old, now) if each and each.lease), None)
        if leased_entry:
            _note_leased(leased_entry.key)
            leased += 1
            continue
        difference = Difference(key, now.value if now else None, old.value if old else None)
        options = {"content_type": old.content_type} if old else {}
        writes.add(syncing.Write(difference, now.revision if now else 0, options))

    def write() -> int:
        return writes.write(db, is_guarded=True, report=lambda _text: None)[0]

    counts = Counter(count_differences([]))
    transactions = "" if writes.fits_one_transaction() else "several"
    for plan in writes:
        print_differences(plan.differences, err=err)
        counts.update(count_differences(plan.differences))

    writes.check(db)
    return _Preview(counts, leased, transactions, db.txn().revision, write)


def _pairs(older: Iterable[Entry], current: Iterable[Entry]) -> Iterator[tuple[bytes, Entry | None, Entry | None]]:
    """Join two sorted sequences by key. `current` is first read after `older`, whose download may take long."""
    merged = heapq.merge(
        ((octets(each.key), "old", each) for each in older), ((octets(each.key), "now", each) for each in current)
    )
    for key, group in groupby(merged, itemgetter(0)):
        found = {side: entry for _key, side, entry in group}
        yield key, found.get("old"), found.get("now")


def _note_leased(key: str) -> None:
    typer.echo(f"{printable(key)} is left alone, because it has or had a lease", err=True)
