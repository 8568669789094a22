"""`raftkv history`: lists the past versions of a key, or the changes below a prefix."""

from __future__ import annotations

import json
import os
from collections import deque
from collections.abc import Sequence
from typing import Annotated, Any, Final

import typer

from raftkv_client.cli.connection_options import CliClient, Connect, JsonLines, client_command
from raftkv_client.cli.keyspace.keys import Key
from raftkv_client.cli.missing_store import IfMissing
from raftkv_client.cli.point_in_time import format_time
from raftkv_client.cli.printing import one_line, print_lines, print_table, printable
from raftkv_client.connections.http_codec import document
from raftkv_client.errors import ClientError, Compacted
from raftkv_client.steps.history import Version
from raftkv_client.steps.operations import query, quoted
from raftkv_client.steps.pagination import PAGE, change_of
from raftkv_client.values import Change, octets, put_octets

__all__ = ["history"]

_VALUE_LETTERS_MAX: Final = 60


@client_command
def history(
    connect: Connect,
    key: Key,
    *,
    prefix: Annotated[
        bool, typer.Option("--prefix", help="List the changes of all keys that begin with this.")
    ] = False,
    limit: Annotated[
        int | None,
        typer.Option("--limit", help="Maximum number of versions; default: all.", min=1, show_default=False),
    ] = None,
    as_json: JsonLines = False,
) -> None:
    """List the kept versions of a key, newest first; for a folder/, the changes of its keys.

    Long values are shortened: --json and `raftkv get --revision` show them whole.
    Exit code 1 if there is no version.
    """
    with connect(if_missing=IfMissing.READ_EMPTY) as db:
        versions = [] if prefix else db.history(os.fsencode(key), limit=limit)
        # A name that ends with a slash is a folder, unless a key with exactly that name has a history.
        is_folder = key.endswith("/") and not versions
        if prefix or is_folder:
            _print_folder(key, _folder_changes(db, os.fsencode(key), limit), as_json=as_json)
            return

    if not versions:
        raise ClientError(
            f"the key {key!r} has no version in the kept history; older ones are only in backups. For a prefix, end "
            "the name with /"
        )

    _print_versions(versions, as_json=as_json)


def _print_versions(versions: Sequence[Version], *, as_json: bool) -> None:
    """Print the versions of one key, as JSON lines or as a table."""
    if as_json:
        print_lines(json.dumps(_version_row(version)) for version in versions)
        return

    rows = [
        (str(revision), format_time(time) if time else "-", writer or "-", _excerpt(value))
        for revision, value, time, writer in versions
    ]
    print_table(rows, ("revision", "time", "writer", "value"))


def _folder_changes(db: CliClient, prefix: bytes, limit: int | None) -> list[Change]:
    """Return the kept changes of the keys with a prefix, newest first.

    The server lists changes only oldest first. So with a `limit`, this reads ever larger spans of older revisions.
    """
    compacted = _compacted_revision(db, prefix)
    until = _read_changes(db, prefix, after=None)["revision"]
    span = until - compacted if limit is None else 1
    changes: list[Change] = []
    while until > compacted and (limit is None or len(changes) < limit):
        after = max(compacted, until - span)
        changes += reversed(_changes_between(db, prefix, after, until, limit))
        until = after
        span *= 2
    return changes[:limit]


def _changes_between(db: CliClient, prefix: bytes, after: int, until: int, limit: int | None) -> deque[Change]:
    """Return the last `limit` kept changes in the revisions (`after`, `until`], oldest first."""
    changes: deque[Change] = deque(maxlen=limit)
    while after < until:
        try:
            page = _read_changes(db, prefix, after)
        except Compacted:
            # A busy store compacts at each write, so skip twice as far as the compaction has advanced.
            changes.clear()
            after += 2 * max(1, _compacted_revision(db, prefix) - after)
        else:
            changes.extend(change for change in map(change_of, page["changes"]) if change.revision <= until)
            after = page["revision"]
    return changes


def _compacted_revision(db: CliClient, prefix: bytes) -> int:
    return int(db.ask("GET", f"/v1/history/{quoted(prefix or b'/')}?limit=1", read=document)["compacted_revision"])


def _read_changes(db: CliClient, prefix: bytes, after: int | None) -> Any:
    """Return a page of the changes after a revision. Without one, the page has only the newest revision."""
    return db.ask("GET", f"/v1/changes{query(prefix=prefix, after=after, limit=PAGE)}", read=document)


def _print_folder(folder: str, changes: list[Change], *, as_json: bool) -> None:
    """Print the changes of the keys in a folder, as JSON lines or as a table. Raises ClientError if there is none."""
    if not changes:
        raise ClientError(f"no key below {folder!r} changed in the kept history; older changes are only in backups")

    versions = [(change.key, _version_of(change)) for change in changes]
    if as_json:
        print_lines(json.dumps(_change_row(key, version)) for key, version in versions)
    else:
        rows = [(str(version.revision), printable(key), _excerpt(version.value)) for key, version in versions]
        print_table(rows, ("revision", "key", "value"))


def _version_of(change: Change) -> Version:
    """Convert a change to a version of its key, without a time or a writer."""
    return Version(change.revision, change.value if change.type == "put" else None, time=None, writer="")


def _version_row(version: Version) -> dict[str, Any]:
    """Convert a version of a key to an object for --json, without unknown fields. A deletion has no value."""
    row: dict[str, Any] = {"type": "delete" if version.value is None else "put", "revision": version.revision}
    if version.time:
        row["time"] = version.time.isoformat(timespec="milliseconds").replace("+00:00", "Z")
    if version.writer:
        row["writer"] = version.writer
    if version.value is not None:
        put_octets(row, "value", version.value)
    return row


def _change_row(key: str, version: Version) -> dict[str, Any]:
    row = _version_row(version)
    put_octets(row, "key", octets(key))
    return row


def _excerpt(value: bytes | None) -> str:
    if value is None:
        return "(deleted)"
    text = one_line(value, f"({len(value):,} bytes of binary data)")
    return text if len(text) <= _VALUE_LETTERS_MAX else f"{text[:_VALUE_LETTERS_MAX]}..."
