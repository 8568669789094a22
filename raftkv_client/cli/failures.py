"""Turns a command's exception into one line on standard error and the matching exit code."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import typer

from raftkv_client.cli.printing import printable
from raftkv_client.errors import (
    ClientError,
    Forbidden,
    Held,
    InvalidRequest,
    OutcomeUnknown,
    QuotaExceeded,
    RequestError,
    Unavailable,
)

__all__ = ["HELD", "exit_code_of", "report", "reported"]

HELD: Final = 7
"""The exit code if another client holds the lock."""
_EXIT_CODES: Final = ((InvalidRequest, 2), (Unavailable, 4), (OutcomeUnknown, 5), (Held, HELD), (QuotaExceeded, 8))
"""Other errors end with 1. The server's commands use the same codes."""


@contextmanager
def reported() -> Iterator[None]:
    """Catch a ClientError or OSError from the block, print it, and exit with the matching code."""
    try:
        yield
    except (ClientError, OSError) as error:
        raise typer.Exit(report(error)) from None


def report(error: ClientError | OSError) -> int:
    """Print an error in one line, and return the exit code."""
    _drop_what_cannot_be_written()
    if isinstance(error.__cause__ or error, BrokenPipeError) and not isinstance(error, RequestError):
        return 1  # the reader closed the pipe, as `head` does
    if os.environ.get("RAFTKV_DEBUG", "") not in {"", "0", "false"}:
        sys.excepthook(type(error), error, error.__traceback__)

    text = str(error)
    if isinstance(error, OSError) and error.strerror:
        text = f"{error.filename}: {error.strerror}" if error.filename else error.strerror
    if isinstance(error, Forbidden):
        command = _grant_command(error)
        if command:
            text += f"; an admin can allow it: {command}"

    typer.echo(f"raftkv: {printable(text)}", err=True)  # it may quote other clients' keys and names
    return exit_code_of(error)


def exit_code_of(error: BaseException) -> int:
    if isinstance(error, RequestError) and error.outcome == "unknown":  # also a refusal after earlier parts
        return dict(_EXIT_CODES)[OutcomeUnknown]
    return next((code for kind, code in _EXIT_CODES if isinstance(error, kind)), 1)


def _grant_command(error: Forbidden) -> str:
    """Return the command that grants the user the missing permission; empty if there is none."""
    if error.right in ("read", "write") and error.key:
        right = [f"--{error.right}", error.key]
    elif error.right in ("admin", "metrics", "backup"):
        right = [f"--{error.right}"]
    else:
        return ""
    if not (error.name and error.key.isprintable()):  # escaped for the terminal, it would name another key
        return ""
    return shlex.join(["raftkv", "token", "add", error.name, *right, "--no-token"])


def _drop_what_cannot_be_written() -> None:
    """Keep Python from reporting a broken standard output again at exit, with another exit code."""
    try:
        sys.stdout.flush()
    except OSError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
