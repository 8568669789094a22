"""Interactive helpers for commands: confirmation prompts and progress display."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import typer

from raftkv_core.errors import ConfigError

__all__ = ["confirm_by_name", "progress"]


def confirm_by_name(cluster_name: str, *, yes: bool) -> None:
    """Ask the user to confirm by typing the cluster's name, unless `yes`. Raises ConfigError if not confirmed."""
    if yes:
        return
    if not sys.stdin.isatty():
        raise ConfigError("no terminal to confirm on; nothing was changed. Pass --yes to go ahead")
    typed = typer.prompt(f"Type the cluster's name to continue ({cluster_name})", err=True)
    if typed.strip() != cluster_name:
        raise ConfigError(f"the cluster's name is {cluster_name}, not {typed.strip()}; nothing was changed")


@contextmanager
def progress(text: str, *, is_shown: bool = True) -> Iterator[Callable[[str], None]]:
    """Show a line on standard error that the caller can change. Does nothing without a terminal or `is_shown`."""
    if not (is_shown and sys.stderr.isatty()):
        yield lambda _text: None
        return
    from rich.console import Console  # noqa: PLC0415 - slow to import, and scripts do not need it
    from rich.text import Text  # noqa: PLC0415

    with Console(stderr=True).status(Text(text)) as status:
        yield lambda text: status.update(Text(text))
