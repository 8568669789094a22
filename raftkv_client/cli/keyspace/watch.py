"""`raftkv watch`: prints changes as they happen, or runs a command for each."""

from __future__ import annotations

import json
import os
from base64 import b64encode
from typing import Annotated

import typer

from raftkv_client.cli.connection_options import Connect, JsonLines, client_command
from raftkv_client.cli.printing import one_line, write
from raftkv_client.values import Change, octets, put_octets

__all__ = ["watch"]


@client_command
def watch(
    connect: Connect,
    prefix: Annotated[str, typer.Argument(help="Watch keys that begin with this; '' for all.", show_default=False)],
    command: Annotated[
        list[str] | None,
        typer.Argument(help="The command to run for each change, after --.", show_default=False),
    ] = None,
    *,
    after: Annotated[
        int | None,
        typer.Option("--after", help="Start after this revision; default: now.", min=0),
    ] = None,
    limit: Annotated[
        int | None, typer.Option("--limit", help="Exit after this number of changes.", min=1, show_default=False)
    ] = None,
    as_json: JsonLines = False,
) -> None:
    """Print changes as they happen, or run a command for each, one after the other.

    The command gets the value on standard input, and the variables RAFTKV_TYPE
    (put or delete), RAFTKV_KEY and RAFTKV_REVISION. A key with a zero byte is in
    RAFTKV_KEY_BASE64 instead. If the command fails, the watch ends with its exit
    code, and prints how to continue.
    """
    with connect() as db:
        for number, change in enumerate(db.watch(os.fsencode(prefix), after=after), 1):
            if command:
                _run(command, change)
            else:
                write((_json(change) if as_json else _text(change)) + b"\n")
            if number == limit:
                return


def _json(change: Change) -> bytes:
    row: dict[str, object] = {"type": change.type, "revision": change.revision}
    put_octets(row, "key", change.key)
    if change.type == "put":
        put_octets(row, "value", change.value)
    if change.caught_up:
        row["caught_up"] = True
    return json.dumps(row).encode()


def _text(change: Change) -> bytes:
    """Format a change as one line, with line feeds escaped."""
    key, value = (one_line(part, repr(part)) for part in (octets(change.key), change.value))
    return f"{change.revision} {change.type} {key} {value}".rstrip().encode()


def _run(command: list[str], change: Change) -> None:
    """Run the command for one change. If it fails, raises Exit with its status."""
    from raftkv_client.cli.locks.child_process import run  # noqa: PLC0415 - not needed to print changes, and slow to import

    environ = {"RAFTKV_TYPE": change.type, "RAFTKV_REVISION": str(change.revision)}
    if "\0" in change.key:  # not allowed in environment variables
        environ["RAFTKV_KEY_BASE64"] = b64encode(octets(change.key)).decode()
    else:
        environ["RAFTKV_KEY"] = change.key
    if status := run(command, environ, change.value):
        typer.echo(
            f"raftkv watch: the command failed with {status} at revision {change.revision}; to repeat it and "
            f"continue, use --after {change.revision - 1}",
            err=True,
        )
        raise typer.Exit(status)
