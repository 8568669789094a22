"""`raftkv cp` and `mv`: copy or rename a key, or all keys of a folder."""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Annotated, Any, NamedTuple

import typer

from raftkv_client.cli.connection_options import CliClient, Connect, Json, client_command
from raftkv_client.cli.formats.limits import LONG_KEY_BYTES_MAX
from raftkv_client.cli.formats.shared_types import key_name
from raftkv_client.cli.keyspace import syncing
from raftkv_client.cli.missing_store import IfMissing
from raftkv_client.cli.printing import progress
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
    names = _resolve_names(source, destination, prefix=prefix)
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
    names = _resolve_names(source, destination, prefix=prefix)
    with connect(if_missing=IfMissing.READ_EMPTY) as db:
        _execute(db, names, moves=True, overwrite=overwrite, dry_run=dry_run, as_json=as_json)


def _resolve_names(source: str, destination: str, *, prefix: bool) -> _Names:
    """Validate the source and destination of `cp` or `mv`, and resolve them to keys or prefixes.

    A name that ends with `/` is a folder. With `prefix`, both are prefixes whatever they end with.
    Raises InvalidRequest.
    """
    old = os.fsencode(source)
    new = os.fsencode(destination)
    if not (old and new):
        raise InvalidRequest("neither the source nor the destination may be empty")

    is_from_folder = old.endswith(b"/")
    is_to_folder = new.endswith(b"/")
    if is_from_folder and not is_to_folder and not prefix:
        raise InvalidRequest(f"{key_name(old)} is a prefix, so the destination must be too: {key_name(new + b'/')}")

    is_prefix = prefix or is_from_folder
    if is_to_folder and not is_prefix:
        # As with files, a single key keeps its last segment in the destination folder.
        new += old.rpartition(b"/")[2]

    is_nested = old.startswith(new) or new.startswith(old)
    if old == new or (is_prefix and is_nested):
        raise InvalidRequest(f"{key_name(old)} and {key_name(new)} overlap; choose a destination outside the source")
    return _Names(old, new, is_prefix)


def _execute(db: CliClient, names: _Names, *, moves: bool, overwrite: bool, dry_run: bool, as_json: bool) -> None:
    """Copy or move the keys, or only show the differences, and print the result."""
    with progress("comparing"):
        plan = _plan(db, names, moves=moves, overwrite=overwrite)
    if not plan.fits_one_transaction:
        typer.echo("this takes several transactions, and readers see the states between them", err=True)

    verb = "moved" if moves else "copied"
    result: dict[str, Any] = {verb: len(plan.writes), "unchanged": plan.unchanged, "revision": plan.revision}
    if dry_run:
        syncing.print_dry_run(db, plan, result, _summarize(plan, f"would be {verb}"), as_json=as_json)
        return

    with progress("writing") as report:
        revision, transactions = syncing.apply(db, plan, is_guarded=True, report=report)
    syncing.print_applied(result, _summarize(plan, verb), revision, transactions, as_json=as_json)

    if moves and names.is_prefix:
        left_behind = list(db.range(names.source, limit=1, keys_only=True))
        if left_behind:
            raise ClientError(
                f"another client created keys in {key_name(names.source)} meanwhile; run the command again"
            )


def _summarize(plan: syncing.Plan, verb: str) -> str:
    """Return a text such as "2 keys copied, 1 already there"."""
    count = len(plan.writes)
    noun = "key" if count == 1 else "keys"
    summary = f"{count:,} {noun} {verb}"
    if plan.unchanged:
        summary += f", {plan.unchanged:,} already there"
    return summary


def _plan(db: CliClient, names: _Names, *, moves: bool, overwrite: bool) -> syncing.Plan:
    """Read the source and destination keys, validate them all, and return the writes to make. Raises ClientError."""
    sources_by_new_key = {
        names.destination + octets(entry.key)[len(names.source) :]: entry for entry in _read_sources(db, names)
    }
    _refuse_long_keys(sources_by_new_key)
    destinations, revision = syncing.read_keys(db, sources_by_new_key)
    _refuse_leased_keys([*sources_by_new_key.values(), *destinations.values()])

    identical = {
        key for key, entry in destinations.items() if syncing.has_same_content(entry, sources_by_new_key[key])
    }
    conflicting = [entry for key, entry in destinations.items() if key not in identical]
    if conflicting and not overwrite:
        raise ClientError(
            f"{_format_subject(conflicting)} another value, so nothing was changed. Pass --overwrite to replace it"
        )

    # A move needs its write even if the destination is identical, because that write also removes the source.
    writes = [
        _plan_write(key, source, destinations.get(key), moves=moves)
        for key, source in sources_by_new_key.items()
        if moves or key not in identical
    ]
    return syncing.Plan(writes, unchanged=len(sources_by_new_key) - len(writes), leased=0, revision=revision)


def _plan_write(new_key: bytes, source: Entry, destination: Entry | None, *, moves: bool) -> syncing.Write:
    """Return the write that copies or moves `source` to `new_key`, whose current entry is `destination`."""
    options = {"content_type": source.content_type}
    write = syncing.plan_write(new_key, destination, source.value, options)
    return write._replace(source=source) if moves else write


def _refuse_long_keys(keys: Iterable[bytes]) -> None:
    longest = max(keys, key=len)
    if len(longest) > LONG_KEY_BYTES_MAX:
        raise InvalidRequest(
            f"the key {key_name(longest)} would have more than {LONG_KEY_BYTES_MAX} bytes; choose a shorter "
            "destination"
        )


def _refuse_leased_keys(entries: Iterable[Entry]) -> None:
    leased = [entry for entry in entries if entry.lease]
    if leased:
        raise ClientError(
            f"{_format_subject(leased)} a lease or a time to live, so nothing was changed. Wait until it expires, "
            "or put the key again without one"
        )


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
