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
    wanted = _parse(changes or [])
    if_missing = IfMissing.CREATE_AND_WARN if wanted else IfMissing.READ_EMPTY
    with connect(timeout=timeout, if_missing=if_missing, example=f"raftkv settings --url {MOVED_URL}") as db:
        if wanted:
            content = {"content-type": "application/json"}
            db.ask("PUT", _PATH, json.dumps(wanted).encode(), content, read=lambda _answer: None)
        found: dict[str, int] = db.ask("GET", _PATH, read=document)["settings"]

    if as_json:
        typer.echo(json.dumps(found, indent=2))
        return

    found.pop("format", None)  # it has only one value
    meanings = context.obj() if context.obj else {}  # only the server has them
    rows = [
        (name, "unlimited" if value == _UNLIMITED else str(value), meanings.get(name, ""))
        for name, value in found.items()
    ]
    print_table(rows, ("setting", "value", "meaning" if meanings else ""))


def _parse(changes: Sequence[str]) -> dict[str, int]:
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
