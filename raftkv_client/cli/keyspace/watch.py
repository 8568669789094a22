"""`raftkv watch`: delivers each change of a prefix, or its whole state, to standard output or to a command."""

from __future__ import annotations

import json
import os
import threading
import time
from base64 import b64encode
from importlib import import_module
from typing import Annotated, Final

import typer

from raftkv_client.cli.connection_options import CliClient, Connect, JsonLines, client_command
from raftkv_client.cli.formats.shared_types import check_prefix
from raftkv_client.cli.printing import one_line, write
from raftkv_client.errors import InvalidRequest
from raftkv_client.values import Change, octets, put_octets

__all__ = ["watch"]

_STATE_INTERVAL_S: Final = 1.0
_BACKOFF_MAX_S: Final = 30.0
_NOTICE_S: Final = 10.0
"""How long a command's background jobs may delay the next delivery before the user is told."""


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
        int | None,
        typer.Option("--limit", help="Exit after this number of changes or states.", min=1, show_default=False),
    ] = None,
    state: Annotated[
        bool, typer.Option("--state", help="Deliver all keys as one JSON object, at the start and after changes.")
    ] = False,
    as_json: JsonLines = False,
) -> None:
    """Print changes as they happen, or run a command for each, one after the other.

    The command gets the value on standard input, and the variables RAFTKV_TYPE
    (put or delete), RAFTKV_KEY and RAFTKV_REVISION. A key with a zero byte is in
    RAFTKV_KEY_BASE64 instead. If the command fails, the watch ends with its exit
    code, and prints how to continue.

    With --state, the command gets the JSON object on standard input, and
    RAFTKV_REVISION. It runs at most once a second, and is retried if it fails.
    """
    if state and after is not None:
        raise InvalidRequest("--state starts with the current keys; leave --after out")
    if state:
        check_prefix(os.fsencode(prefix))
    if command:
        # Import the code that runs commands now. By the first change, an upgrade may have replaced its files.
        import_module("raftkv_client.cli.locks.child_process")

    with connect() as db:
        if state:
            _follow_state(db, os.fsencode(prefix), command, limit)
            return
        for count, change in enumerate(db.watch(os.fsencode(prefix), after=after), 1):
            if command:
                _run_for_change(command, change)
            else:
                line = _format_as_json(change) if as_json else _format_as_text(change)
                write(line + b"\n")
            if count == limit:
                return


def _follow_state(db: CliClient, prefix: bytes, command: list[str] | None, limit: int | None) -> None:
    """Print all keys of the prefix as one JSON object, or pass it to `command`, at the start and after each change.

    A failed command is retried with backoff. Returns after `limit` successful deliveries.
    """
    has_changed = threading.Event()
    last_delivered: bytes | None = None
    delivery_count = 0
    backoff_s = 0.0
    with db.view(prefix, decode=lambda value: value.decode("utf-8", "surrogateescape")) as view:
        view.on_change(lambda _names: has_changed.set())
        while True:
            has_changed.clear()
            snapshot = view.snapshot()
            document = json.dumps(dict(snapshot), sort_keys=True).encode() + b"\n"
            if document != last_delivered:
                exit_status = _deliver_state(command, document, snapshot.revision)
                if exit_status == 0:
                    last_delivered = document
                    delivery_count += 1
                    backoff_s = 0.0
                else:
                    # After a failure, the command must run again even if the keys return to their previous state.
                    last_delivered = None
                    backoff_s = min(2 * backoff_s, _BACKOFF_MAX_S) if backoff_s else _STATE_INTERVAL_S
                    typer.echo(f"raftkv watch: the command failed with {exit_status}; retrying", err=True)

            if delivery_count == limit:
                return
            _wait_for_next_delivery(has_changed, backoff_s)


def _wait_for_next_delivery(has_changed: threading.Event, backoff_s: float) -> None:
    """Wait for the minimum interval, and then for a change. A `backoff_s` above 0 limits the whole wait."""
    time.sleep(_STATE_INTERVAL_S)
    has_changed.wait(backoff_s - _STATE_INTERVAL_S if backoff_s else None)


def _deliver_state(command: list[str] | None, document: bytes, revision: int) -> int:
    """Print a state or pass it to the command, and return the exit status. Raises Exit after a signal to stop."""
    if not command:
        write(document)
        return 0
    status, is_stopped = _run_child(command, {"RAFTKV_REVISION": str(revision)}, document)
    if is_stopped:
        raise typer.Exit(status)
    return status


def _run_child(command: list[str], environ: dict[str, str], stdin_data: bytes) -> tuple[int, bool]:
    """Return the command's exit status, and whether a signal has asked this process to exit meanwhile."""
    from raftkv_client.cli.locks.child_process import run  # noqa: PLC0415 - not needed to print, and slow to import

    signals: list[int] = []
    status = run(command, environ, stdin_data, notice_s=_NOTICE_S, on_stop=signals.append)
    return status, bool(signals)


def _format_as_json(change: Change) -> bytes:
    row: dict[str, object] = {"type": change.type, "revision": change.revision}
    put_octets(row, "key", change.key)
    if change.type == "put":
        put_octets(row, "value", change.value)
    if change.caught_up:
        row["caught_up"] = True
    return json.dumps(row).encode()


def _format_as_text(change: Change) -> bytes:
    """Format a change as one line, with line feeds escaped."""
    key, value = (one_line(part, repr(part)) for part in (octets(change.key), change.value))
    return f"{change.revision} {change.type} {key} {value}".rstrip().encode()


def _run_for_change(command: list[str], change: Change) -> None:
    """Run the command for one change. Raises Exit with its status if it fails, or after a signal to stop."""
    environ = {"RAFTKV_TYPE": change.type, "RAFTKV_REVISION": str(change.revision)}
    # An environment variable cannot hold a zero byte.
    if "\0" in change.key:
        environ["RAFTKV_KEY_BASE64"] = b64encode(octets(change.key)).decode()
    else:
        environ["RAFTKV_KEY"] = change.key

    status, is_stopped = _run_child(command, environ, change.value)
    if status:
        typer.echo(
            f"raftkv watch: the command failed with {status} at revision {change.revision}; to repeat it and "
            f"continue, use --after {change.revision - 1}",
            err=True,
        )
    if status or is_stopped:
        raise typer.Exit(status)
