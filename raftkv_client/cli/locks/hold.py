"""`raftkv lock` and `raftkv elect`: run a command while holding a lock or leading an election."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from socket import gethostname
from typing import Annotated

import typer

from raftkv_client.cli.connection_options import CliClient, Connect, client_command, document
from raftkv_client.cli.durations import duration_option
from raftkv_client.cli.failures import HELD
from raftkv_client.cli.locks.child_process import run
from raftkv_client.cli.locks.standby import standing_by
from raftkv_client.cli.missing_store import IfMissing
from raftkv_client.cli.printing import printable
from raftkv_client.client import Lock
from raftkv_client.errors import ClientError, Held, Lost
from raftkv_client.steps.operations import quoted

__all__ = ["elect", "lock"]

Command = Annotated[list[str] | None, typer.Argument(help="The command to run, after --.", show_default=False)]
Wait = Annotated[
    float | None,
    duration_option("--wait", "How long to wait for the lock; 0: not at all; default: without limit.", minimum_s=0),
]
Ttl = Annotated[float, duration_option("--ttl", "Time after which others can take over if this machine fails.")]
State = Annotated[bool, typer.Option("--json", help="Without a command: print holder and waiters as JSON.")]


@client_command
def lock(
    connect: Connect,
    name: Annotated[str, typer.Argument(help="The lock's name.", show_default=False)],
    command: Command = None,
    *,
    wait: Wait = None,
    ttl: Ttl = 10.0,
    keep: Annotated[
        bool,
        typer.Option(
            "--keep", help="Keep the lock after the command until --ttl is over, so that latecomers skip the job."
        ),
    ] = False,
    shared: Annotated[
        bool, typer.Option("--shared", help="Hold the lock as a reader, together with other readers.")
    ] = False,
    as_json: State = False,
) -> None:
    """Run a command on one machine at a time. Without a command, print the lock's holder.

    RAFTKV_LOCK_TOKEN contains the fencing token. The exit code is that of the
    command, or 7 if another client holds the lock. The lock is held until the
    command and all processes it started have ended. If it cannot be renewed, they
    get SIGTERM and then SIGKILL before others can take the lock.
    """
    with connect(if_missing=IfMissing.CREATE if command else IfMissing.READ_EMPTY) as db:
        if not command:
            _print_holders(db, "locks", name, as_json=as_json)
        else:
            db.exchange_token()
            _run_holding_lock(db.lock(name, ttl=ttl, wait=wait, shared=shared), name, ttl, command, keep=keep)


@client_command
def elect(
    connect: Connect,
    name: Annotated[str, typer.Argument(help="The election's name.", show_default=False)],
    command: Command = None,
    *,
    holder: Annotated[
        str,
        typer.Option("--as", help="The name that others see; default: this machine's host name.", show_default=False),
    ] = "",
    wait: Wait = None,
    ttl: Ttl = 10.0,
    as_json: State = False,
) -> None:
    """Run a command on one machine, and on another if that one fails. Without a command, print the leader.

    While it waits, it ignores the reload signals SIGHUP, SIGUSR1 and SIGUSR2.
    Otherwise this works like `raftkv lock`.
    """
    if not command:
        with connect(if_missing=IfMissing.READ_EMPTY) as db:
            _print_holders(db, "elections", name, as_json=as_json)
        return

    with standing_by() as take_over, connect(if_missing=IfMissing.CREATE) as db:
        db.exchange_token()
        election = db.elect(name, holder or gethostname(), ttl=ttl, wait=wait)
        _run_holding_lock(election, name, ttl, command, on_acquired=take_over)


def _print_holders(db: CliClient, kind: str, name: str, *, as_json: bool) -> None:
    state = db.ask("GET", f"/v1/{kind}/{quoted(name)}", read=document)
    if as_json:
        typer.echo(json.dumps(state))
    else:
        for each in state["holders"]:
            typer.echo(printable(each["holder"]))
    if not state["holders"]:
        raise ClientError(f"{name!r} has no holder")


def _run_holding_lock(
    held: Lock,
    name: str,
    ttl: float,
    command: list[str],
    *,
    keep: bool = False,
    on_acquired: Callable[[], None] = lambda: None,
) -> None:
    """Run the command while holding the lock. Raises Exit with the command's status, or Lost if the lock was lost.

    With `keep`, the lock stays taken after the command, until its time to live is over.
    """
    try:
        with held:
            on_acquired()
            status = run(command, {"RAFTKV_LOCK_TOKEN": str(held.token)}, lost=held.lost, ttl=ttl)
            if keep:
                held.keep_taken()
    except Held as error:
        # Another client holds the lock. Only a terminal gets the message, as cron would send a mail for each one.
        if sys.stderr.isatty():
            typer.echo(f"raftkv: {printable(str(error))}", err=True)
        raise typer.Exit(HELD) from None
    except Lost as error:
        auth_failure_note = held._hold.refusal
        raise Lost(
            f"{name!r} was lost while the command ran: others may have held it since{auth_failure_note}"
        ) from error

    raise typer.Exit(status)
