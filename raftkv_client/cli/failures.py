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
    """Print an error in one line, and return the exit code. With RAFTKV_DEBUG, print its traceback too."""
    _discard_output_if_unwritable()
    is_output_closed = isinstance(error.__cause__ or error, BrokenPipeError) and not isinstance(error, RequestError)
    if is_output_closed:
        # A reader such as `head` closes the pipe on purpose, which deserves no message.
        return 1

    is_debugging = os.environ.get("RAFTKV_DEBUG", "") not in {"", "0", "false"}
    if is_debugging:
        sys.excepthook(type(error), error, error.__traceback__)

    # The message is escaped for the terminal, as it may quote other clients' keys and names.
    typer.echo(f"raftkv: {printable(_describe(error))}", err=True)
    return exit_code_of(error)


def _describe(error: ClientError | OSError) -> str:
    """Return an error's message: without Python's `[Errno 2]`, and with the remedy for a missing permission."""
    text = str(error)
    if isinstance(error, OSError) and error.strerror:
        text = f"{error.filename}: {error.strerror}" if error.filename else error.strerror
    if isinstance(error, Forbidden):
        command = _grant_command(error)
        if command:
            text += f"; an admin can allow it: {command}"
    return text


def exit_code_of(error: BaseException) -> int:
    # This includes a refusal that comes after earlier parts of the change were written.
    if isinstance(error, RequestError) and error.outcome == "unknown":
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
    # Once escaped for the terminal, an unprintable key would name another key.
    if not (error.name and error.key.isprintable()):
        return ""
    return shlex.join(["raftkv", "token", "add", error.name, *right, "--no-token"])


def _discard_output_if_unwritable() -> None:
    """Keep Python from reporting a broken standard output again at exit, with another exit code."""
    try:
        sys.stdout.flush()
    except OSError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
