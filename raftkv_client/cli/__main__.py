"""The program `raftkv` of the client's distribution, also `python -m raftkv_client.cli`.

The server's distribution installs a program of the same name. If the server is installed, this program delegates to
it, so the order of installation does not matter.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.util import find_spec
from itertools import groupby, takewhile
from typing import Any

from raftkv_client.cli import COMMANDS, GROUPS

__all__ = ["main"]


def main() -> int:
    """Run the command in the process's arguments, and return the exit code or exit with it."""
    for server in ("raftkv_server", "raftkv_core"):  # up to release 0.1.2, the server was in the second
        if find_spec(server):
            return int(import_module(f"{server}.cli").main())

    try:
        import typer.core  # noqa: PLC0415 - an optional dependency
    except ModuleNotFoundError:
        sys.stderr.write(
            "raftkv: the commands need typer; in RaftKV's checkout, run `pip install './raftkv_client[cli]'`, "
            "or the same with `uv tool install`\n"
        )
        return 2

    class Root(typer.core.TyperGroup):
        def format_commands(self, _ctx: Any, formatter: Any) -> None:
            for heading, commands in groupby(COMMANDS, lambda command: GROUPS[command[0]]):
                with formatter.section(heading):
                    formatter.write_dl([(name, summary) for name, _load, summary in commands])

    app = typer.Typer(
        cls=Root,
        rich_markup_mode=None,
        help="Client commands for RaftKV. To run nodes too, install the distribution `raftkv`.",
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        context_settings={"help_option_names": ["-h", "--help"]},
    )
    app.callback()(lambda: None)  # keeps `raftkv` a group when only one command is loaded
    words = sys.argv[1:]
    if words[:1] == ["help"]:  # `help token add` becomes `token add --help`
        words = [*takewhile(lambda word: not word.startswith("-"), words[1:3]), "--help"]

    # To start quickly, import only the requested command. Help and usage errors need all of them.
    requested = [command for command in COMMANDS if [command[0]] == words[:1]]
    for name, load, summary in requested or COMMANDS:
        module, _, attribute = load.partition(":")
        command = getattr(import_module(module), attribute)
        if isinstance(command, typer.Typer):
            app.add_typer(command, name=name, short_help=summary)
        else:
            app.command(name, short_help=summary)(command)

    app(words, prog_name="raftkv")  # on Windows, typer would expand `*` and `~` in keys and values
    return 0


if __name__ == "__main__":
    sys.exit(main())
