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

    with connect(if_missing=IfMissing.READ_EMPTY) as db, ExitStack() as stack:
        # With --json, the differences go to standard error, so that standard output has only the result.
        if from_backups:
            preview = _preview_from_backups(db, os.fsencode(prefix), to, epoch, stack, exact=exact, err=as_json)
            target_revision = None
            target = "the backup"
        else:
            preview, target_revision = _preview_from_history(db, prefix, to, stack, exact=exact, err=as_json)
            target = f"revision {target_revision}"
        summary, revision = _confirm_and_write(preview, target, dry_run=dry_run, yes=yes)

    result = {**preview.counts, "leased": preview.leased, "to": target_revision, "revision": revision}
    print_result(result, f"{summary}, revision {revision}", as_json=as_json)


def _preview_from_backups(
    db: CliClient, prefix: bytes, to: str, epoch: str | None, stack: ExitStack, *, exact: bool, err: bool
) -> _Preview:
    """Plan a revert to the state that the backups have for `to`, and print its differences."""
    backups = find_backups()
    if backups is None:
        raise InvalidRequest(
            "--from-backups needs the server; in its checkout, run `pip install '.[backup]'`, "
            "or the same with `uv tool install --force`"
        )
    return _plan_on_client(db, prefix, backups.read_entries(db, prefix, to, epoch), stack, exact=exact, err=err)


def _preview_from_history(
    db: CliClient, prefix: str, to: str, stack: ExitStack, *, exact: bool, err: bool
) -> tuple[_Preview, int]:
    """Plan a revert to `to`, a revision or a time, and print its differences. Also returns that revision.

    With `exact`, `prefix` is a single key. If the history is too short, the error suggests the backups.
    """
    key = os.fsencode(prefix)
    is_revision = to.isascii() and to.isdigit()
    try:
        revision = int(to) if is_revision else resolve_revision(db, None, to)
        assert revision is not None
        if not exact:
            return _plan_on_node(db, key, revision, err=err), revision
        older = _read_one_key(db, key, revision)
        return _plan_on_client(db, key, older, stack, exact=True, err=err), revision
    except Compacted as error:
        arguments = [prefix, "--exact"] if exact else [prefix]
        arguments += ["--to", "TIME" if is_revision else to, *db.options]
        error.args = (f"{error}; with automatic backups, run `raftkv revert {shlex.join(arguments)} --from-backups`",)
        raise


def _read_one_key(db: CliClient, key: bytes, revision: int | None = None) -> Iterable[Entry]:
    """Return the range that contains only `key`."""
    return db.range(start=key, end=key + b"\0", revision=revision)


def _confirm_and_write(preview: _Preview, target: str, *, dry_run: bool, yes: bool) -> tuple[str, int]:
    """Apply a planned revert to `target` once the user agrees. Returns a summary and the store's last revision."""
    if preview.transactions:
        typer.echo(
            f"This takes {preview.transactions} transactions, and readers see the states between them. If one "
            "fails, run the command again for the rest.",
            err=True,
        )
    if not any(preview.counts.values()):
        return "nothing to revert", preview.revision

    summary = ", ".join(f"{count:,} {kind}" for kind, count in preview.counts.items())
    if dry_run:
        return f"dry run: {summary}", preview.revision

    confirm(f"Revert to {target} ({summary})?", yes=yes)
    with progress("reverting"):
        return summary, preview.write()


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


def _plan_on_client(
    db: CliClient, prefix: bytes, older: Iterable[Entry], stack: ExitStack, *, exact: bool, err: bool
) -> _Preview:
    """Print how the `older` entries differ from the current keys, and validate the writes that restore them.

    With `exact`, `prefix` is a single key. The writes are kept in temporary files until `stack` closes.
    """
    writes = stack.enter_context(closing(LongPlan()))
    current = _read_one_key(db, prefix) if exact else db.range(prefix)
    selected = (entry for entry in older if not exact or octets(entry.key) == prefix)
    leased_count = _add_restoring_writes(writes, selected, current)

    def write() -> int:
        revision, _transaction_count = writes.write(db, is_guarded=True, report=lambda _text: None)
        return revision

    transactions = "" if writes.fits_one_transaction() else "several"
    counts = _print_and_count(writes, err=err)
    writes.check(db)
    current_revision = db.txn().revision
    return _Preview(counts, leased_count, transactions, current_revision, write)


def _add_restoring_writes(writes: LongPlan, older: Iterable[Entry], current: Iterable[Entry]) -> int:
    """Add the writes that turn the `current` entries into the `older` ones.

    Keys that have or had a lease are skipped; returns their number.
    """
    leased_count = 0
    for key, old, now in _join_by_key(older, current):
        if old and now and syncing.has_same_content(old, now):
            continue
        leased_entry = next((entry for entry in (old, now) if entry and entry.lease), None)
        if leased_entry:
            _note_leased(leased_entry.key)
            leased_count += 1
        elif old:
            writes.add(syncing.plan_write(key, now, old.value, {"content_type": old.content_type}))
        else:
            # The key did not exist then, so it is deleted.
            writes.add(syncing.plan_write(key, now, value=None, options={}))
    return leased_count


def _print_and_count(writes: LongPlan, *, err: bool) -> dict[str, int]:
    """Print the planned differences, and return the numbers of keys added, changed and removed."""
    counts = Counter(count_differences([]))
    for plan in writes:
        print_differences(plan.differences, err=err)
        counts.update(count_differences(plan.differences))
    return counts


def _join_by_key(
    older: Iterable[Entry], current: Iterable[Entry]
) -> Iterator[tuple[bytes, Entry | None, Entry | None]]:
    """Join two sorted sequences by key. `current` is first read after `older`, whose download may take long."""
    merged = heapq.merge(
        ((octets(each.key), "old", each) for each in older), ((octets(each.key), "now", each) for each in current)
    )
    for key, group in groupby(merged, itemgetter(0)):
        found = {side: entry for _key, side, entry in group}
        yield key, found.get("old"), found.get("now")


def _note_leased(key: str) -> None:
    typer.echo(f"{printable(key)} is left alone, because it has or had a lease", err=True)
