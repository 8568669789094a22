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
        if not hasattr(shown.command, "resolve_command"):
            # This command has no subcommands, so the remaining words are its arguments.
            break
        name, found, _rest = shown.command.resolve_command(shown, [word])
        # Resilient parsing tolerates missing arguments. It is then switched off, to refuse an unknown subcommand.
        shown = found.make_context(name, [], parent=shown, resilient_parsing=True)
        shown.resilient_parsing = False
    typer.echo(shown.get_help())
