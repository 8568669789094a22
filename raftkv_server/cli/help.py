"""`raftkv help [COMMAND]`, for those who are used to git or pip."""

from __future__ import annotations

from typing import Annotated, Any

import typer

__all__ = ["show_help"]


def show_help(
    context: typer.Context,
    command: Annotated[
        list[str] | None, typer.Argument(help="Such as put, or token add.", show_default=False)
    ] = None,
) -> None:
    """List the commands, or show the options of one."""
    shown: Any = context.find_root()
    for word in command or ():
        if not hasattr(shown.command, "resolve_command"):  # the other words are this command's arguments
            break
        name, found, _rest = shown.command.resolve_command(shown, [word])
        shown = found.make_context(name, [], parent=shown, resilient_parsing=True)  # requires no argument
        shown.resilient_parsing = False  # refuses an unknown subcommand
    typer.echo(shown.get_help())
