"""`raftkv delete`: removes one key, or many."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Iterator
from typing import Annotated, Final

import typer

from raftkv_client import transactions
from raftkv_client.cli.confirm_changes import Difference, difference_row
from raftkv_client.cli.connection_options import CliClient, Connect, Json, client_command, document
from raftkv_client.cli.keyspace.dry_run import ask_checks
from raftkv_client.cli.keyspace.keys import IdempotencyKey, IfRevision, write_headers
from raftkv_client.cli.missing_store import IfMissing
from raftkv_client.cli.printing import print_result, printable, shell_line
from raftkv_client.cli.progress_bar import progress_bar
from raftkv_client.connections.http_codec import Response
from raftkv_client.errors import Compacted, InvalidRequest, PreconditionFailed, RequestError, Unavailable
from raftkv_client.handles import Stream
from raftkv_client.steps.operations import query, quoted
from raftkv_client.transactions import Operation
from raftkv_client.values import Entry, octets

__all__ = ["delete"]

_REPORT_EVERY: Final = 1_000
_CHANGE_BYTES: Final = 48
"""Estimated history bytes for each key that a revert restores, excluding the key's length.

The server counts 44, and rounds each part of about 1,000 keys up to 4 KiB.
"""


@client_command
def delete(
    connect: Connect,
    key: Annotated[str, typer.Argument(help="The key.", show_default=False)] = "",
    *,
    prefix: Annotated[
        str,
        typer.Option("--prefix", help="Instead of a key: remove all keys that begin with this.", show_default=False),
    ] = "",
    every: Annotated[bool, typer.Option("--all", help="Instead of a key: remove all keys.")] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="List the keys, and remove nothing.")] = False,
    if_revision: IfRevision = None,
    idempotency_key: IdempotencyKey = "",
    as_json: Json = False,
) -> None:
    """Remove a key, or many.

    It is not an error if the key does not exist. Many keys are removed in parts;
    after a failure or Ctrl-C, run the same command again to remove the rest.
    In a terminal, it prints the command that brings them back.
    """
    selections = [each for each in (key, prefix, every) if each]
    if len(selections) != 1:
        raise InvalidRequest("give either a key, --prefix or --all")
    if not key and (if_revision is not None or idempotency_key):
        raise InvalidRequest("--if-revision and --idempotency-key only work with a single key")

    with connect(if_missing=IfMissing.READ_EMPTY) as db:
        if dry_run:
            _preview(db, key, prefix, if_revision, as_json=as_json)
            return
        if key:
            target = f"/v1/kv/{quoted(os.fsencode(key))}"
            deleted, revision = db.write(
                "DELETE", target, headers=write_headers(if_revision, idempotency_key), read=_deletion
            )
        else:
            deleted, revision = _delete_all(db, prefix)

    if not key:
        what = f"{deleted:,} keys removed"
    elif deleted:
        what = "removed"
    else:
        what = "nothing to remove"
    print_result({"deleted": deleted, "revision": revision}, f"{what}, revision {revision}", as_json=as_json)


def _preview(db: CliClient, key: str, prefix: str, if_revision: int | None, *, as_json: bool) -> None:
    """Print the keys that the command would remove. Raises PreconditionFailed if `if_revision` does not match."""
    entries: Iterable[Entry]
    if key:
        done = db.txn(then=[transactions.get(os.fsencode(key))])
        [entries] = done.results
        revision = done.revision
        mod_revision = next((entry.revision for entry in entries), 0)
        if if_revision not in (None, mod_revision):
            raise PreconditionFailed(f"the key is at revision {mod_revision}, not at the requested one")
    else:
        keys = db.range(os.fsencode(prefix), keys_only=True)
        entries = _iterate_across_compaction(db, os.fsencode(prefix), keys)
        revision = keys.revision

    count = 0
    rows = []
    for entry in entries:
        count += 1
        if as_json:
            rows.append(difference_row(Difference(octets(entry.key), None, None)))
        else:
            typer.secho(f"- {printable(octets(entry.key).decode(errors='backslashreplace'))}", fg="red")

    # Have the server's write checks validate the deletions. The keys are listed again, as they may not fit in memory.
    names: Iterable[str | bytes]
    if key:
        names = [os.fsencode(key)]
    else:
        keys = db.range(os.fsencode(prefix), keys_only=True)
        names = (each.key for each in _iterate_across_compaction(db, os.fsencode(prefix), keys))
    ask_checks(db, map(transactions.delete, names))

    noun = "key" if count == 1 else "keys"
    summary = f"{count:,} {noun} would be removed; dry run, nothing was changed"
    print_result({"deleted": count, "revision": revision, "differences": rows}, summary, as_json=as_json)


def _deletion(answer: Response) -> tuple[int, int]:
    return int(answer.headers.get("raftkv-deleted") != "0"), int(answer.headers["raftkv-revision"])


def _delete_all(db: CliClient, prefix: str) -> tuple[int, int]:
    """Delete all keys with the prefix in batches, showing progress. Returns their number and the last revision."""
    keys = db.range(os.fsencode(prefix), keys_only=True)
    removed: list[int] = []
    leased = undo_bytes = 0

    def deletions() -> Iterator[Operation]:
        nonlocal leased, undo_bytes
        for count, entry in enumerate(_iterate_across_compaction(db, os.fsencode(prefix), keys)):
            if entry.lease is not None:
                leased += 1
            undo_bytes += _CHANGE_BYTES + len(octets(entry.key))
            if count % _REPORT_EVERY == 0:
                show(count, total)
            yield transactions.delete(entry.key)

    def print_undo() -> None:
        if any(removed) and sys.stderr.isatty():
            advice = _undo_advice(db, prefix, keys.revision, len(removed), leased=leased, undo_bytes=undo_bytes)
            typer.echo(advice, err=True)

    try:
        with progress_bar("removing", unit="keys") as show:
            total = _count(db, prefix) if sys.stderr.isatty() else 0
            revision = db.execute(deletions(), removed)
    except KeyboardInterrupt:
        print_undo()
        raise
    except RequestError:
        print_undo()
        if removed:
            typer.echo(f"{sum(removed):,} keys were removed before this:", err=True)
        raise

    print_undo()
    return sum(removed), revision or keys.revision


def _count(db: CliClient, prefix: str) -> int:
    """Return the number of keys for the progress bar; 0 if they are too many to count in time."""
    target = f"/v1/kv{query(prefix=os.fsencode(prefix), keys_only='true', count='true', limit=1)}"
    try:
        return int(db.ask("GET", target, read=document)["count"])
    except Unavailable:
        return 0


def _iterate_across_compaction(db: CliClient, prefix: bytes, keys: Stream[Entry]) -> Iterator[Entry]:
    """Iterate over `keys`, even if their revision is compacted meanwhile, as deleted values fill the history.

    The rest then comes from a newer list, without the keys that were created since: a steady writer would otherwise
    keep the command running for ever."""
    revision = keys.revision
    last = None
    stem = prefix.rstrip(b"\xff")
    end = stem[:-1] + bytes([stem[-1] + 1]) if stem else None  # the first key after all those with the prefix
    while True:
        try:
            for entry in keys:
                if entry.key != last and (entry.created or 0) <= revision:
                    yield entry
                last = entry.key
        except Compacted:
            keys = db.range(start=prefix if last is None else last, end=end, keys_only=True)
        else:
            return


def _undo_advice(db: CliClient, prefix: str, before: int, count: int, *, leased: int, undo_bytes: int) -> str:
    """Return a hint on how to restore the `count` keys deleted after revision `before`, or why that is impossible."""
    command = _undo_command(db, prefix, before)
    try:
        first_page = db.ask("GET", f"/v1/revert{query(prefix=os.fsencode(prefix), to=before)}", read=document)
    except Compacted:
        return "The history is too short to undo this; the keys are only in backups."
    except RequestError as error:  # the keys are removed all the same
        return f"To undo, if the history is long enough (the node did not say: {error.code}): {command}"

    room = first_page["history_room"]
    further_parts = (count - 1) // (len(first_page["changes"]) or count)
    if "next" in first_page and (undo_bytes > room["bytes"] or further_parts > room["revisions"]):
        command += "\nThe history may be too short for that. Run it now: it then says which setting to raise."

    exception = f" (except for {leased:,} with a lease)" if leased else ""
    return f"To undo{exception}: {command}"


def _undo_command(db: CliClient, prefix: str, revision: int) -> str:
    options = ["--to", str(revision), *db.options]
    return shell_line(["raftkv", "revert", *([*options, "--", prefix] if prefix[:1] == "-" else [prefix, *options])])
