"""`raftkv lease`: keeps a leased key alive while a command runs, for example to register a service."""

from __future__ import annotations

import os
import signal
from contextlib import ExitStack
from typing import Annotated

import typer

from raftkv_client import system
from raftkv_client.cli.connection_options import Connect, client_command
from raftkv_client.cli.durations import duration_option
from raftkv_client.cli.locks.child_process import run
from raftkv_client.cli.locks.registration import Registration
from raftkv_client.cli.missing_store import IfMissing

__all__ = ["lease"]


@client_command
def lease(
    connect: Connect,
    key: Annotated[str, typer.Argument(help="The key.", show_default=False)],
    value: Annotated[str, typer.Argument(help="Its value.", show_default=False)],
    command: Annotated[list[str], typer.Argument(help="The command to run, after --.", show_default=False)],
    *,
    ttl: Annotated[
        float, duration_option("--ttl", "Time after which the key is removed if this machine fails.")
    ] = 10.0,
) -> None:
    """Keep a leased key alive while a command runs, so that others can find the service.

    If the store becomes unreachable, the command keeps running, and the key is
    set again as soon as possible. It is also set again if a second instance
    takes it over and then exits. A deleted key stays deleted. The exit code is
    that of the command.
    """
    with connect(if_missing=IfMissing.CREATE) as db:
        registration = Registration(db, os.fsencode(key), os.fsencode(value), ttl)
        try:
            registration.begin()
            status = run(command, {})
        finally:
            _end_despite_sighup(registration)
    raise typer.Exit(status)


def _end_despite_sighup(registration: Registration) -> None:
    """Remove the key. That takes several requests, during which a closing terminal may send its second SIGHUP."""
    with ExitStack() as undo:
        if system.IS_LINUX:
            undo.callback(signal.signal, signal.SIGHUP, signal.signal(signal.SIGHUP, signal.SIG_IGN))
        registration.end()
