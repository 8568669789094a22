"""`raftkv cp` and `mv`: copy or rename a key, or all keys of a folder."""

from __future__ import annotations

import os
from typing import Annotated, Any, NamedTuple

import typer

from raftkv_client.cli.confirm_changes import Difference, difference_row, print_differences
from raftkv_client.cli.connection_options import CliClient, Connect, Json, client_command
from raftkv_client.cli.formats.shared_types import key_name
from raftkv_client.cli.keyspace import syncing
from raftkv_client.cli.missing_store import IfMissing
from raftkv_client.cli.printing import print_result, progress
from raftkv_client.errors import ClientError, InvalidRequest
from raftkv_client.values import Entry, octets

__all__ = ["cp", "mv"]

Source = Annotated[str, typer.Argument(help="A key, or a folder, which ends with /.", show_default=False)]
Destination = Annotated[str, typer.Argument(help="The new name, or a folder to put the key in.", show_default=False)]
Prefix = Annotated[bool, typer.Option("--prefix", help="Take both names as prefixes, whatever they end with.")]
Overwrite = Annotated[bool, typer.Option("--overwrite", help="Replace keys that have another value.")]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Show what would change, and write nothing.")]


class _Names(NamedTuple):
    source: bytes
    destination: bytes
    is_prefix: bool


@client_command
def cp(
    connect: Connect,
    source: Source,
    destination: Destination,
    *,
    prefix: Prefix = False,
    overwrite: Overwrite = False,
    dry_run: DryRun = False,
    as_json: Json = False,
) -> None:
    """Copy a key or a folder, as of one revision.

    Keys with a lease are refused. Up to 1,024 keys and 2 MiB are one transaction.
    More are written in parts; after a failure, run the command again.
    """
    names = _names(source, destination, prefix=prefix)
    with connect(if_missing=IfMissing.READ_EMPTY) as db:
        _execute(db, names, moves=False, overwrite=overwrite, dry_run=dry_run, as_json=as_json)


@client_command
def mv(
    connect: Connect,
    source: Source,
    destination: Destination,
    *,
    prefix: Prefix = False,
    overwrite: Overwrite = False,
    dry_run: DryRun = False,
    as_json: Json = False,
) -> None:
    """Rename a key or a folder.

    Each key is written and removed in one transaction, and only if no other client has changed it meanwhile. Keys
    with a lease are refused. Up to 512 keys and 2 MiB are one transaction. More are moved in parts; after a failure,
    run the command again.
    """
    names = _names(source, destination, prefix=prefix)
    with connect(if_missing=IfMissing.READ_EMPTY) as db:
        _execute(db, names, moves=True, overwrite=overwrite, dry_run=dry_run, as_json=as_json)


def _names(source: str, destination: str, *, prefix: bool) -> _Names:
    """Validate the source and destination of `cp` or `mv`, and resolve them to keys or prefixes.

    Raises InvalidRequest.
    """
    old = os.fsencode(source)
    new = os.fsencode(destination)
    if not (old and new):
        raise InvalidRequest("neither the source nor the destination may be empty")

    is_folder = old.endswith(b"/")
    is_prefix = prefix or is_folder
    if is_folder and not prefix and not new.endswith(b"/"):
        raise InvalidRequest(f"{key_name(old)} is a prefix, so the destination must be too: {key_name(new + b'/')}")
    if not is_prefix and new.endswith(b"/"):
        new += old.rpartition(b"/")[2]  # the key keeps its last segment in the destination folder

    is_nested = old.startswith(new) or new.startswith(old)
    if old == new or (is_prefix and is_nested):
        raise InvalidRequest(f"{key_name(old)} and {key_name(new)} overlap; choose a destination outside the source")
    return _Names(old, new, is_prefix)


def _execute(db: CliClient, names: _Names, *, moves: bool, overwrite: bool, dry_run: bool, as_json: bool) -> None:
    """Copy or move the keys, or only show the differences, and print the result."""
    with progress("comparing"):
        plan = _plan(db, names, moves=moves, overwrite=overwrite)

    done = "moved" if moves else "copied"
    count = len(plan.writes)
    noun = "key" if count == 1 else "keys"
    verb = f"would be {done}" if dry_run else done
    summary = f"{count:,} {noun} {verb}"
    if plan.unchanged:
        summary += f", {plan.unchanged:,} already there"

    result: dict[str, Any] = {done: count, "unchanged": plan.unchanged, "revision": plan.revision}
    if not plan.fits_one_transaction:
        typer.echo("this takes several transactions, and readers see the states between them", err=True)

    if dry_run:
        if as_json:
            result["differences"] = [difference_row(each) for each in plan.differences]
        else:
            print_differences(plan.differences)
        syncing.prepare(db, plan)
        print_result(result, f"{summary}; dry run, nothing was written", as_json=as_json)
        return

    with progress("writing") as report:
        revision, transactions = syncing.apply(db, plan, is_guarded=True, report=report)
    parts = f" in {transactions:,} transactions" if transactions > 1 else ""
    result |= {"revision": revision, "transactions": transactions}
    print_result(result, f"{summary}{parts}, revision {revision}", as_json=as_json)
    if moves and names.is_prefix and list(db.range(names.source, limit=1, keys_only=True)):
        raise ClientError(f"another client created keys in {key_name(names.source)} meanwhile; run the command again")


def _plan(db: CliClient, names: _Names, *, moves: bool, overwrite: bool) -> syncing.Plan:
    """Read the source and destination keys, validate them all, and return the writes to make. Raises ClientError."""
    sources_by_new_key = {
        names.destination + octets(entry.key)[len(names.source) :]: entry for entry in _read_sources(db, names)
    }
    longest = max(sources_by_new_key, key=len)
    if len(longest) > syncing.LONG_KEY_BYTES_MAX:
        raise InvalidRequest(
            f"the key {key_name(longest)} would have more than {syncing.LONG_KEY_BYTES_MAX} bytes; choose a shorter "
            "destination"
        )

    stored, revision = syncing.read_keys(db, sources_by_new_key)
    leased = [entry for entry in (*sources_by_new_key.values(), *stored.values()) if entry.lease]
    if leased:
        raise ClientError(
            f"{_format_subject(leased)} a lease or a time to live, so nothing was changed. Wait until it expires, "
            "or put the key again without one"
        )

    identical = {
        key
        for key, entry in stored.items()
        if (entry.value, entry.content_type) == (sources_by_new_key[key].value, sources_by_new_key[key].content_type)
    }
    conflicting = [entry for key, entry in stored.items() if key not in identical]
    if conflicting and not overwrite:
        raise ClientError(
            f"{_format_subject(conflicting)} another value, so nothing was changed. Pass --overwrite to replace it"
        )

    writes = []
    for key, entry in sources_by_new_key.items():
        if moves or key not in identical:
            before, mod_revision = (stored[key].value, stored[key].revision) if key in stored else (None, 0)
            options = {"content_type": entry.content_type}
            writes.append(
                syncing.Write(Difference(key, before, entry.value), mod_revision, options, entry if moves else None)
            )

    return syncing.Plan(writes, len(sources_by_new_key) - len(writes), 0, revision)


def _read_sources(db: CliClient, names: _Names) -> list[Entry]:
    if names.is_prefix:
        entries = list(db.range(names.source))
        if entries:
            return entries
        raise ClientError(f"no key begins with {key_name(names.source)}; nothing was changed")
    entry = db.get(names.source)
    if entry:
        return [entry]
    raise ClientError(f"{key_name(names.source)}: the key does not exist; for a prefix, end both names with /")


def _format_subject(entries: list[Entry]) -> str:
    """Return the start of an error message, such as "'a' has" or "'a' and 2 more have"."""
    others = len(entries) - 1
    return f"{key_name(octets(entries[0].key))} {f'and {others:,} more have' if others else 'has'}"
