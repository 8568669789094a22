"""`raftkv ls`: lists keys, folders and values."""

from __future__ import annotations

import json
import os
import sys
from typing import Annotated, Any, Final

import typer

from raftkv_client.cli.connection_options import CliClient, Connect, JsonLines, client_command, document
from raftkv_client.cli.missing_store import IfMissing
from raftkv_client.cli.point_in_time import At, Revision, resolve_revision
from raftkv_client.cli.printing import escaped, one_line, write
from raftkv_client.errors import InvalidRequest
from raftkv_client.steps.operations import query
from raftkv_client.values import field_of

__all__ = ["ls", "print_keys"]

_PAGE_ROWS: Final = 1_000


@client_command
def ls(
    connect: Connect,
    prefix: Annotated[str, typer.Argument(help="Only keys that begin with this.")] = "",
    *,
    limit: Annotated[
        int | None, typer.Option("--limit", help="Maximum number of keys; default: all.", min=0, show_default=False)
    ] = None,
    delimiter: Annotated[
        str,
        typer.Option(
            "--delimiter",
            help="List each folder once, instead of its keys; names of folders end with this.",
            show_default=False,
        ),
    ] = "",
    values: Annotated[bool, typer.Option("--values", help="Add the value, after a tab.")] = False,
    null: Annotated[
        bool, typer.Option("--null", "-0", help="End each key with a NUL instead of a line feed.")
    ] = False,
    revision: Revision = None,
    at: At = None,
    as_json: JsonLines = False,
) -> None:
    """List keys in order, as of one revision.

    Each key takes one line: control characters are escaped, a line feed as \\n.
    For the exact bytes, use --null or --json.
    """
    if as_json and null:
        raise InvalidRequest("--json prints one line per key; it cannot be combined with --null")
    if values and null:
        raise InvalidRequest("values may contain NULs, so --values cannot be combined with --null; use --json")

    with connect(if_missing=IfMissing.READ_EMPTY) as db:
        options = query(
            prefix=os.fsencode(prefix),
            delimiter=os.fsencode(delimiter) if delimiter else None,
            keys_only=None if values else "true",
            revision=resolve_revision(db, revision, at),
        )
        print_keys(db, options, limit=limit, values=values, null=null, as_json=as_json)


def print_keys(
    db: CliClient, options: str, *, limit: int | None = None, values: bool, null: bool = False, as_json: bool
) -> int:
    """Print a line for each key or folder that the URL query `options` selects, page by page. Returns their number.

    With `values`, each line has the value too. With `null`, each key ends with a NUL byte instead of a line feed.
    """
    count = 0
    target = f"/v1/kv{options}&limit={_PAGE_ROWS if limit is None else min(limit, _PAGE_ROWS)}"
    while True:
        page = db.ask("GET", target, read=document)
        rows = sorted((*page["rows"], *page.get("folders", ())), key=lambda row: field_of(row, "key"))
        if limit is not None:
            rows = rows[: limit - count]

        if null:
            write(b"".join(field_of(row, "key") + b"\0" for row in rows))
        else:
            write(b"".join(_line(row, values=values, as_json=as_json) for row in rows))

        count += len(rows)
        if not page["more"] or count == limit:
            return count
        target = page["next"]


def _line(row: dict[str, Any], *, values: bool, as_json: bool) -> bytes:
    """Format a row as one line of output. On a terminal, binary data is replaced by readable text."""
    if as_json:
        return json.dumps(row).encode() + b"\n"
    key = field_of(row, "key")
    value = field_of(row, "value")
    if sys.stdout.isatty():
        key = one_line(key, repr(key)).encode()
        value = one_line(value, f"({len(value)} bytes of binary data)").encode()
    return escaped(key) + (b"\t" + escaped(value) if values else b"") + b"\n"
