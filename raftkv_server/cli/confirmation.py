"""Confirmation of irreversible commands: the user types the cluster's name."""

from __future__ import annotations

import sys

import typer

from raftkv_core.errors import ConfigError

__all__ = ["confirm_by_name"]


def confirm_by_name(cluster_name: str, *, yes: bool) -> None:
    """Return if the user confirms, or at once if `yes`. Raise ConfigError otherwise."""
    if yes:
        return
    if not sys.stdin.isatty():
        raise ConfigError("no terminal to confirm on; nothing was changed. Pass --yes to go ahead")
    typed = typer.prompt(f"Type the cluster's name to continue ({cluster_name})", err=True)
    if typed.strip() != cluster_name:
        raise ConfigError(f"the cluster's name is {cluster_name}, not {typed.strip()}; nothing was changed")
