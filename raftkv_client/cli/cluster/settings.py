"""`raftkv settings`: the replicated settings, through the management listener of any node."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Annotated

import typer

from raftkv_client.cli.connection_options import (
    MOVED_URL,
    TIMEOUT_S,
    Connect,
    Json,
    Timeout,
    document,
    management_command,
)
from raftkv_client.cli.missing_store import IfMissing
from raftkv_client.cli.printing import print_table
from raftkv_client.errors import InvalidRequest

__all__ = ["settings"]

_PATH = "/v1/settings"
_UNLIMITED = 1 << 62
"""The largest value of the history's limits, which no store reaches."""


@management_command
def settings(
    connect: Connect,
    context: typer.Context,
    changes: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="NAME=VALUE", help="Settings to change; without any, all are shown.", show_default=False
        ),
    ] = None,
    *,
    as_json: Json = False,
    timeout: Timeout = TIMEOUT_S,
) -> None:
    """Show the replicated settings, or change them. Works with any node."""
    new_values = _parse_assignments(changes or [])
    if_store_missing = IfMissing.CREATE_AND_WARN if new_values else IfMissing.READ_EMPTY
    with connect(timeout=timeout, if_missing=if_store_missing, example=f"raftkv settings --url {MOVED_URL}") as db:
        if new_values:
            headers = {"content-type": "application/json"}
            db.ask("PUT", _PATH, json.dumps(new_values).encode(), headers, read=lambda _answer: None)
        current_values: dict[str, int] = db.ask("GET", _PATH, read=document)["settings"]

    if as_json:
        typer.echo(json.dumps(current_values, indent=2))
        return

    # If the server package is installed, it passes a function that returns the description of each setting.
    load_meanings = context.obj
    _print_settings(current_values, load_meanings() if load_meanings else {})


def _print_settings(values: dict[str, int], meanings: dict[str, str]) -> None:
    """Print the settings as a table, except for `format`, which has only one possible value."""
    rows = [
        (name, "unlimited" if value == _UNLIMITED else str(value), meanings.get(name, ""))
        for name, value in values.items()
        if name != "format"
    ]
    print_table(rows, ("setting", "value", "meaning" if meanings else ""))


def _parse_assignments(changes: Sequence[str]) -> dict[str, int]:
    """Parse NAME=VALUE. Raises InvalidRequest if a change has another form; the node checks names and ranges."""
    wanted = {}
    for change in changes:
        name, _, value = change.partition("=")
        if value == "unlimited":
            value = str(_UNLIMITED)
        if not (value.isascii() and value.isdigit()):
            raise InvalidRequest(f"expected NAME=VALUE, as in history_revisions=100000, not {change!r}")
        wanted[name] = int(value)
    return wanted
