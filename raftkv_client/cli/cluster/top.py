"""`raftkv top`: request rates, watches and leases per user, over the whole cluster."""

from __future__ import annotations

import json
import shutil
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Annotated, Any, Final

import typer

from raftkv_client.cli.connection_options import CliClient, Connect, Json, client_command, document
from raftkv_client.cli.missing_store import IfMissing
from raftkv_client.cli.printing import print_table, printable
from raftkv_client.connections.local import background_work
from raftkv_client.errors import Unavailable
from raftkv_client.health import size

__all__ = ["top"]

INTERVAL_S: Final = 1.0
_CLEAR: Final = "\x1b[H\x1b[2J"
_FRAME_LINES: Final = 7
"""The lines of the screen that are reserved for the title, the headings, blank lines and notices."""
_RATES: Final = ("writes/s", "written/s", "reads/s")


@client_command
def top(
    connect: Connect,
    *,
    once: Annotated[bool, typer.Option("--once", help="Print once, as without a terminal.")] = False,
    as_json: Json = False,
) -> None:
    """Show each user's request rates, watches and leases in the whole cluster, and the busiest prefixes, live until
    Ctrl-C.

    A number after a slash is the user's limit; rates and watches may reach it at each node.
    Only admins see other callers.
    """
    is_live = sys.stdout.isatty() and not (once or as_json)
    with connect(if_missing=IfMissing.CREATE_AND_WARN if is_live else IfMissing.READ_EMPTY) as db:
        found = _fetch_usage(db)
        if as_json:
            typer.echo(json.dumps(found, indent=2))
        elif not is_live:
            _print_usage(found, sys.maxsize)
        else:
            with suppress(KeyboardInterrupt), background_work():
                _show_live(db, found)


def _fetch_usage(db: CliClient) -> Any:
    return db.ask("GET", "/v1/top", read=document)


def _show_live(db: CliClient, found: Any) -> None:
    """Redraw the tables until interrupted. During an outage, keep the last ones and add a notice."""
    failure = ""
    while True:
        typer.echo(_CLEAR, nl=False)
        _print_usage(found, shutil.get_terminal_size().lines - _FRAME_LINES - len(found["missing"]))
        typer.echo(failure, nl=False)
        time.sleep(INTERVAL_S)
        try:
            found = _fetch_usage(db)
            failure = ""
        except Unavailable as error:
            failure = printable(f"these metrics are stale: {error}")


def _print_usage(usage: Mapping[str, Any], rows_max: int) -> None:
    """Print the tables of the busiest callers and key prefixes, with about `rows_max` rows in all."""
    typer.echo(printable(f"the last {usage['window_s']} s on {', '.join(usage['members'])}"))
    for member in usage["missing"]:
        typer.echo(printable(f"{member['node_id']} is missing: {member['reason']}"))

    # Prefixes get up to a third of the rows, and callers the rest. Even a tiny screen shows one row of each.
    prefixes = usage["prefixes"][: max(1, rows_max // 3)]
    callers = usage["callers"][: max(1, rows_max - len(prefixes))]
    typer.echo()
    if callers:
        _print_callers(callers)
    else:
        typer.echo("no requests")

    if prefixes:
        typer.echo()
        print_table([[each["prefix"] or "(others)", *_rates(each)] for each in prefixes], ("prefix", *_RATES))


def _print_callers(callers: list[Mapping[str, Any]]) -> None:
    """Print the table of callers, and a notice for each whose range reads are throttled."""
    print_table([*map(_caller_row, callers)], ("caller", *_RATES, "watches", "leases", "refused/s"))
    for caller in callers:
        wait_s = caller.get("scan_debt_s", 0)
        if wait_s >= 1:
            typer.echo(printable(f"{caller['name']} must wait {wait_s:,.0f} s for its next read of a range"))


def _caller_row(caller: Mapping[str, Any]) -> list[str]:
    counts = [_format_usage(caller, kind) for kind in ("watches", "leases", "refusals")]
    return [caller["name"] or caller["address"] or "(others)", *_rates(caller), *counts]


def _rates(row: Mapping[str, Any]) -> list[str]:
    return [_format_usage(row, kind) for kind in ("writes", "write_bytes", "reads")]


def _format_usage(row: Mapping[str, Any], kind: str) -> str:
    numbers = [each for each in (row[kind], row.get("limits", {}).get(kind)) if each is not None]
    return " / ".join(size(each) if kind == "write_bytes" else _number(each) for each in numbers)


def _number(number: float) -> str:
    return f"{number:,.0f}" if number >= 10 else f"{number:g}"
