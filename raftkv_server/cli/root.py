"""The entry point of the `raftkv` command: its global options, and the dispatch to a subcommand."""

from __future__ import annotations

import os
from typing import Annotated, Any, Final

import typer
import typer.main

from raftkv_core import __version__
from raftkv_server.cli.lazy import LazyGroup, find_client_command

__all__ = ["app", "run"]

_SETTINGS: Final[dict[str, Any]] = {"help_option_names": ["-h", "--help"]}

app = typer.Typer(
    name="raftkv",
    cls=LazyGroup,
    help="A strongly consistent, durable, replicated key-value store.",
    epilog="Exit codes: 0 done, 1 error, 2 configuration or usage, 3 data directory, 4 not applied (safe to retry), "
    "5 outcome unknown, 6 node stopped itself, 7 lock held by another client, 8 quota full, 130 interrupted.",
    context_settings=_SETTINGS,
    rich_markup_mode=None,
)


def _show_version(value: bool) -> None:
    if value:
        typer.echo(f"raftkv {__version__}")
        raise typer.Exit


@app.callback()
def root(
    debug: Annotated[bool, typer.Option("--debug", help="Show a traceback with an error.")] = False,
    _version: Annotated[
        bool, typer.Option("--version", callback=_show_version, is_eager=True, help="Show the version.")
    ] = False,
) -> None:
    if debug:
        os.environ["RAFTKV_DEBUG"] = "1"


def run(words: list[str]) -> Any:
    """Run a command line. Return the command's return value or its exit code; other exceptions pass through."""
    if "_RAFTKV_COMPLETE" in os.environ:
        # Typer wraps long descriptions, and fish would treat each wrapped line as another completion.
        os.environ["TERMINAL_WIDTH"] = "10000"

    client_command = find_client_command(words[0]) if words else None
    if client_command is not None:
        name = words.pop(0)
        return client_command.main(words, prog_name=f"raftkv {name}", standalone_mode=False, **_SETTINGS)

    arguments = words or ["--help"]
    return typer.main.get_command(app).main(arguments, prog_name="raftkv", standalone_mode=False, **_SETTINGS)
