"""`raftkv delete`: removes one key, or many."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Iterator
from typing import Annotated, Any, Final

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
from raftkv_client.values import Entry, key_after_prefix, octets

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
            if key:
                _preview_key(db, os.fsencode(key), if_revision, as_json=as_json)
            else:
                _preview_prefix(db, os.fsencode(prefix), as_json=as_json)
            return

        if key:
            target = f"/v1/kv/{quoted(os.fsencode(key))}"
            headers = write_headers(if_revision, idempotency_key)
            deleted, revision = db.write("DELETE", target, headers=headers, read=_read_count_and_revision)
            summary = "removed" if deleted else "nothing to remove"
        else:
            # With --all, the prefix is empty, and so matches every key.
            deleted, revision = _delete_all(db, prefix)
            summary = f"{deleted:,} keys removed"

    print_result({"deleted": deleted, "revision": revision}, f"{summary}, revision {revision}", as_json=as_json)


def _preview_key(db: CliClient, key: bytes, if_revision: int | None, *, as_json: bool) -> None:
    """Print whether the key would be removed. Raises PreconditionFailed if `if_revision` does not match."""
    response = db.txn(then=[transactions.get(key)])
    [entries] = response.results
    mod_revision = next((entry.revision for entry in entries), 0)
    if if_revision not in (None, mod_revision):
        raise PreconditionFailed(f"the key is at revision {mod_revision}, not at the requested one")

    count, rows = _list_removals(entries, as_json=as_json)
    ask_checks(db, [transactions.delete(key)])
    _print_preview_result(count, rows, response.revision, as_json=as_json)


def _preview_prefix(db: CliClient, prefix: bytes, *, as_json: bool) -> None:
    """Print the keys with the prefix, and have the server's write checks validate their deletion."""
    keys = db.range(prefix, keys_only=True)
    revision = keys.revision
    count, rows = _list_removals(_iterate_across_compaction(db, prefix, keys), as_json=as_json)

    # The keys are fetched again, as they may not fit in memory.
    keys = db.range(prefix, keys_only=True)
    ask_checks(db, (transactions.delete(entry.key) for entry in _iterate_across_compaction(db, prefix, keys)))
    _print_preview_result(count, rows, revision, as_json=as_json)


def _list_removals(entries: Iterable[Entry], *, as_json: bool) -> tuple[int, list[dict[str, Any]]]:
    """Print each key, or with `as_json` collect a row for it. Returns the number of keys and those rows."""
    count = 0
    rows = []
    for entry in entries:
        count += 1
        if as_json:
            rows.append(difference_row(Difference(octets(entry.key), None, None)))
        else:
            typer.secho(f"- {printable(octets(entry.key).decode(errors='backslashreplace'))}", fg="red")
    return count, rows


def _print_preview_result(count: int, rows: list[dict[str, Any]], revision: int, *, as_json: bool) -> None:
    noun = "key" if count == 1 else "keys"
    summary = f"{count:,} {noun} would be removed; dry run, nothing was changed"
    print_result({"deleted": count, "revision": revision, "differences": rows}, summary, as_json=as_json)


def _read_count_and_revision(answer: Response) -> tuple[int, int]:
    return int(answer.headers.get("raftkv-deleted") != "0"), int(answer.headers["raftkv-revision"])


def _delete_all(db: CliClient, prefix: str) -> tuple[int, int]:
    """Delete all keys with the prefix in batches. Returns their number and the last revision.

    On a terminal, shows progress and then how to undo the deletion, even if it was interrupted.
    """
    keys = db.range(os.fsencode(prefix), keys_only=True)
    # Each finished deletion adds 1 to this list, or 0 if its key was already gone.
    results: list[int] = []
    leased_count = 0
    history_bytes_to_undo = 0

    def deletions() -> Iterator[Operation]:
        """Yield a deletion for each key, while updating the progress bar and the totals for the undo advice."""
        nonlocal leased_count, history_bytes_to_undo
        for count, entry in enumerate(_iterate_across_compaction(db, os.fsencode(prefix), keys)):
            if entry.lease is not None:
                leased_count += 1
            history_bytes_to_undo += _CHANGE_BYTES + len(octets(entry.key))
            if count % _REPORT_EVERY == 0:
                show_progress(count, total)
            yield transactions.delete(entry.key)

    def print_undo_advice() -> None:
        if any(results) and sys.stderr.isatty():
            advice = _undo_advice(
                db, prefix, keys.revision, len(results), leased=leased_count, undo_bytes=history_bytes_to_undo
            )
            typer.echo(advice, err=True)

    try:
        with progress_bar("removing", unit="keys") as show_progress:
            total = _count(db, prefix) if sys.stderr.isatty() else 0
            revision = db.execute(deletions(), results)
    except KeyboardInterrupt:
        print_undo_advice()
        raise
    except RequestError:
        print_undo_advice()
        if results:
            typer.echo(f"{sum(results):,} keys were removed before this:", err=True)
        raise

    print_undo_advice()
    return sum(results), revision or keys.revision


def _count(db: CliClient, prefix: str) -> int:
    """Return the number of keys for the progress bar; 0 if they are too many to count in time."""
    target = f"/v1/kv{query(prefix=os.fsencode(prefix), keys_only='true', count='true', limit=1)}"
    try:
        return int(db.ask("GET", target, read=document)["count"])
    except Unavailable:
        return 0


def _iterate_across_compaction(db: CliClient, prefix: bytes, keys: Stream[Entry]) -> Iterator[Entry]:
    """Iterate over `keys`, a listing of `prefix`, and resume with a newer listing if its revision is compacted.

    A large deletion can cause that compaction itself, as the deleted values fill the history. Keys created after the
    first listing are skipped: a steady writer would otherwise keep this running for ever.
    """
    first_revision = keys.revision
    last_key = None
    end = key_after_prefix(prefix)
    while True:
        try:
            for entry in keys:
                # A resumed listing starts with the key that was seen last.
                is_repeated = entry.key == last_key
                is_created_later = (entry.created or 0) > first_revision
                if not (is_repeated or is_created_later):
                    yield entry
                last_key = entry.key
        except Compacted:
            keys = db.range(start=prefix if last_key is None else last_key, end=end, keys_only=True)
        else:
            return


def _undo_advice(db: CliClient, prefix: str, before: int, count: int, *, leased: int, undo_bytes: int) -> str:
    """Return a hint on how to restore the `count` keys deleted after revision `before`, or why that is impossible.

    `leased` of them had a lease, and cannot be restored. Restoring the keys would add `undo_bytes` to the history.
    """
    command = _undo_command(db, prefix, before)
    try:
        first_page = db.ask("GET", f"/v1/revert{query(prefix=os.fsencode(prefix), to=before)}", read=document)
    except Compacted:
        return "The history is too short to undo this; the keys are only in backups."
    except RequestError as error:
        # The deletion has happened, so a failure to give advice must not fail the command.
        return f"To undo, if the history is long enough (the node did not say: {error.code}): {command}"

    if _may_outgrow_history(first_page, count, undo_bytes):
        command += "\nThe history may be too short for that. Run it now: it then says which setting to raise."
    exception = f" (except for {leased:,} with a lease)" if leased else ""
    return f"To undo{exception}: {command}"


def _may_outgrow_history(first_page: dict[str, Any], key_count: int, undo_bytes: int) -> bool:
    """Return whether a revert's own writes may push the revision that it restores out of the history.

    `first_page` is the start of the node's plan for the revert. Each page is written as one revision.
    """
    free = first_page["history_room"]
    keys_per_page = len(first_page["changes"]) or key_count
    further_pages = (key_count - 1) // keys_per_page
    has_several_pages = "next" in first_page
    return has_several_pages and (undo_bytes > free["bytes"] or further_pages > free["revisions"])


def _undo_command(db: CliClient, prefix: str, revision: int) -> str:
    options = ["--to", str(revision), *db.options]
    return shell_line(["raftkv", "revert", *([*options, "--", prefix] if prefix[:1] == "-" else [prefix, *options])])
