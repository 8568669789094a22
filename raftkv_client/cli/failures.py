"""Ends a command that failed, with one line on standard error and the exit code for its error."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import typer

from raftkv_client.cli.printing import printable
from raftkv_client.errors import ClientError, InvalidRequest, OutcomeUnknown, Unavailable

__all__ = ["HELD", "reported"]

HELD: Final = 7
"""The exit code if another client holds the lock."""
_EXIT_CODES: Final = ((InvalidRequest, 2), (Unavailable, 4), (OutcomeUnknown, 5))
"""Other errors end with 1. The server's commands use the same codes."""


@contextmanager
def reported() -> Iterator[None]:
    """Print an error of the client or the system, and raise Exit in its place."""
    try:
        yield
    except (ClientError, OSError) as error:
        if os.environ.get("RAFTKV_DEBUG", "") not in {"", "0", "false"}:
            sys.excepthook(type(error), error, error.__traceback__)
        text = str(error)
        if isinstance(error, OSError) and error.strerror:
            text = f"{error.filename}: {error.strerror}" if error.filename else error.strerror
        typer.echo(f"raftkv: {printable(text)}", err=True)  # it may quote other clients' keys and names
        raise typer.Exit(next((code for kind, code in _EXIT_CODES if isinstance(error, kind)), 1)) from None
