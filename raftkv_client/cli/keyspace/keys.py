"""`raftkv get`, `put`, `incr` and `txn`: read and write keys from a shell.

Keys and values are bytes: arguments are used as the shell passes them, and `-` reads standard input. Pipes and files
get exactly the stored bytes. `failures.py` defines the exit codes; that of a key that does not exist is 1.
"""

from __future__ import annotations

import json
import math
import os
import sys
from codecs import BOM_UTF8
from pathlib import Path
from typing import Annotated, cast

import typer

from raftkv_client import transactions
from raftkv_client.cli.connection_options import AlwaysJson, CliClient, Connect, Json, client_command, document
from raftkv_client.cli.durations import duration_option
from raftkv_client.cli.keyspace.ls import print_keys
from raftkv_client.cli.missing_store import IfMissing
from raftkv_client.cli.point_in_time import At, Revision, resolve_revision
from raftkv_client.cli.printing import print_result, shown, write
from raftkv_client.errors import ClientError, InvalidRequest
from raftkv_client.steps.operations import Level, conditions, query, quoted
from raftkv_client.values import Entry, put_octets

__all__ = ["IdempotencyKey", "IfRevision", "get", "incr", "put", "txn", "write_headers"]

Key = Annotated[str, typer.Argument(help="The key.", show_default=False)]
IfRevision = Annotated[
    int | None,
    typer.Option(
        "--if-revision",
        help="Only if this is the revision of the key's last change; 0: only if it does not exist.",
        show_default=False,
    ),
]
IdempotencyKey = Annotated[
    str,
    typer.Option(
        "--idempotency-key",
        help="Makes retries safe: the change is applied only once.",
        show_default=False,
    ),
]


def write_headers(if_revision: int | None, idempotency_key: str) -> dict[str, str]:
    """Headers for conditions and idempotency. Without a key here, the client makes its own (`CliClient.write`)."""
    once = {"idempotency-key": _in_header("--idempotency-key", idempotency_key)} if idempotency_key else {}
    return once if if_revision is None else {**conditions(if_revision), **once}


def _in_header(option: str, text: str) -> str:
    """Return an option's value for a header. Raises InvalidRequest if a header cannot carry it."""
    if not (text.isprintable() and max(text) <= "\xff"):
        raise InvalidRequest(f"{option} must be one line of ASCII or Latin-1 text, not {text!r}")
    return text


@client_command
def get(
    connect: Connect,
    key: Key,
    *,
    prefix: Annotated[
        bool,
        typer.Option("--prefix", help="Print all keys that begin with this, and their values, as `ls --values`."),
    ] = False,
    level: Annotated[str, typer.Option("--level", help="linearizable, lease or stale.")] = "linearizable",
    revision: Revision = None,
    at: At = None,
    as_json: Json = False,
) -> None:
    """Print the value of a key.

    Exit code 1 if it does not exist. On a terminal and with --json, a key that
    expires also shows its lease and the time left.
    """
    with connect(if_missing=IfMissing.READ_EMPTY) as db:
        as_of = resolve_revision(db, revision, at)
        if prefix:
            options = query(prefix=os.fsencode(key), level=level, revision=as_of)
            if not print_keys(db, options, values=True, as_json=as_json):
                raise ClientError(f"no key begins with {key!r}")
            return

        entry = db.get(os.fsencode(key), level=cast("Level", level), revision=as_of)
        if entry is None:
            raise ClientError(f"{key!r}: the key does not exist")

        shows_expiry = entry.lease and revision is None and (as_json or sys.stdout.isatty())
        left_s = _fetch_time_left(db, entry.key, cast("Level", level)) if shows_expiry else None

    if as_json:
        typer.echo(json.dumps(_entry_to_json(entry, left_s)))
    elif sys.stdout.isatty():
        _print_for_terminal(entry, left_s)
    else:
        write(entry.value)


def _fetch_time_left(db: CliClient, key: str, level: Level) -> float | None:
    """Return the seconds until a leased key expires: 0 if it just has, None if it has just lost its lease."""
    left_s = db.ttl(key, level=level) or 0.0
    return None if left_s == math.inf else left_s


def _entry_to_json(entry: Entry, left_s: float | None) -> dict[str, object]:
    """Convert an entry to an object for --json, without the metadata that it lacks."""
    row: dict[str, object] = {}
    put_octets(row, "key", entry.key)
    put_octets(row, "value", entry.value)
    metadata = {
        "mod_revision": entry.revision,
        "content_type": entry.content_type,
        "writer": entry.writer,
        "lease": entry.lease,
    }
    row |= {name: value for name, value in metadata.items() if value}
    if left_s is not None:
        row["left_s"] = left_s
    return row


def _print_for_terminal(entry: Entry, left_s: float | None) -> None:
    typer.echo(shown(entry.value, f"({len(entry.value)} bytes of binary data; redirect the output to a file)"))
    if left_s is not None:
        typer.echo(f"expires in {left_s:.0f} s (lease {entry.lease})", err=True)


@client_command
def put(
    connect: Connect,
    key: Key,
    value: Annotated[str, typer.Argument(help="The value; - reads standard input.", show_default=False)],
    *,
    if_revision: IfRevision = None,
    create: Annotated[bool, typer.Option("--create", help="Only if the key does not exist.")] = False,
    ttl: Annotated[
        float | None,
        duration_option("--ttl", "Time after which the key is removed, unless it is put again."),
    ] = None,
    content_type: Annotated[
        str, typer.Option("--content-type", help="Stored and returned with the value.", show_default=False)
    ] = "",
    idempotency_key: IdempotencyKey = "",
    as_json: Json = False,
) -> None:
    """Set a key."""
    headers = write_headers(if_revision, idempotency_key)
    if create:
        headers["if-none-match"] = "*"
    if content_type:
        headers["content-type"] = _in_header("--content-type", content_type)
    body = sys.stdin.buffer.read() if value == "-" else os.fsencode(value)
    with connect(if_missing=IfMissing.CREATE) as db:
        target = f"/v1/kv/{quoted(os.fsencode(key))}{query(ttl_s=ttl)}"
        revision = db.write("PUT", target, body, headers, read=lambda answer: int(answer.headers["raftkv-revision"]))
    print_result({"revision": revision}, f"revision {revision}", as_json=as_json)


@client_command
def incr(
    connect: Connect,
    key: Key,
    delta: Annotated[int, typer.Argument(help="The number to add; write negative numbers after --.")] = 1,
    *,
    as_json: Json = False,
) -> None:
    """Add to the number in a key, and print the sum.

    A key that does not exist counts as 0. Concurrent additions are all counted.
    """
    with connect(if_missing=IfMissing.CREATE) as db:
        total = db.add(os.fsencode(key), delta)
    print_result({"value": total}, str(total), as_json=as_json)


@client_command
def txn(
    connect: Connect,
    file: Annotated[str, typer.Argument(help="The transaction as JSON; - reads standard input.")] = "-",
    *,
    idempotency_key: IdempotencyKey = "",
    _as_json: AlwaysJson = True,
) -> None:
    """Change several keys at once, if conditions hold, and print the result as JSON.

    Input and output are those of POST /v1/txn. Exit code 1 if a condition did not
    hold.

    For example: {"then": [{"op": "put", "key": "a", "value": "1"}]}
    """
    try:
        body = (sys.stdin.buffer.read() if file == "-" else Path(file).read_bytes()).removeprefix(BOM_UTF8)
    except OSError as error:
        raise InvalidRequest(f"{file} cannot be read: {error.strerror}") from error

    headers = {"content-type": "application/json", **write_headers(None, idempotency_key)}
    try:
        # A transaction with an idempotency key always writes, because the store records that key.
        only_reads = not idempotency_key and transactions.only_reads(json.loads(body))
    except (ValueError, RecursionError):
        # Invalid JSON is sent anyway, so that the node reports what is wrong with it.
        only_reads = False

    with connect(if_missing=IfMissing.READ_EMPTY if only_reads else IfMissing.CREATE) as db:
        done = db.write("POST", "/v1/txn", body, headers, read=document, only_reads=only_reads)
    typer.echo(json.dumps(done))
    if not done.get("succeeded", True):
        raise typer.Exit(1)
