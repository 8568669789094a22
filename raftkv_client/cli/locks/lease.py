"""`raftkv lease`: keeps a leased key alive while a command runs, for example to register a service."""

from __future__ import annotations

import os
import threading
from typing import Annotated, Final

import typer

from raftkv_client.cli.connection_options import CliClient, Connect, client_command
from raftkv_client.cli.durations import duration_option
from raftkv_client.cli.locks.child_process import run
from raftkv_client.cli.missing_store import IfMissing
from raftkv_client.client import Lease
from raftkv_client.connections.local import background_work
from raftkv_client.errors import ClientError, Forbidden, RequestError
from raftkv_client.system import clock

__all__ = ["lease"]

_POLL_INTERVAL_S: Final = 1.0
_CHECK_INTERVAL_MAX_S: Final = 30.0
_CHECK_TIMEOUT_S: Final = 2.0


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
    takes it over and then exits. The exit code is that of the command.
    """
    with connect(if_missing=IfMissing.CREATE) as db:
        registration = _Registration(db, os.fsencode(key), os.fsencode(value), ttl)
        try:
            registration.begin()
            status = run(command, {})
        finally:
            registration.end()
    raise typer.Exit(status)


class _Registration:
    """Keeps a leased key in the store from a background thread, and recreates it whenever its lease is lost."""

    def __init__(self, db: CliClient, key: bytes, value: bytes, ttl: float) -> None:
        self._db, self._key, self._value, self._ttl = db, key, value, ttl
        self._has_begun, self._is_over = threading.Event(), threading.Event()
        self._error: ClientError | None = None
        self._thread = threading.Thread(target=self._keep_registered, daemon=True)

    def begin(self) -> None:
        """Return once the leased key has been written. Raises RequestError."""
        self._thread.start()
        self._has_begun.wait()
        if self._error is not None:
            raise self._error

    def end(self) -> None:
        self._is_over.set()
        self._thread.join()

    def _keep_registered(self) -> None:
        while not self._is_over.is_set():
            try:
                with background_work(self._has_begun.is_set()), self._db.lease(self._ttl) as held:
                    self._db.put(self._key, self._value, lease=held)
                    self._has_begun.set()
                    checked_at, needs_checks = clock(), True
                    while not held.lost and not self._is_over.wait(_POLL_INTERVAL_S):
                        if needs_checks and clock() - checked_at >= min(self._ttl, _CHECK_INTERVAL_MAX_S):
                            checked_at, needs_checks = clock(), self._restore_key(held)
            except ClientError as error:
                if not self._has_begun.is_set():
                    self._error = error
                    self._has_begun.set()
                    return
                self._is_over.wait(_POLL_INTERVAL_S)

    def _restore_key(self, held: Lease) -> bool:
        """Set the key again if it was removed while it had another lease. Returns whether to keep checking.

        The key is polled, as a watch would count against the user's limit.
        """
        try:
            if self._db.get(self._key, level="stale", timeout=_CHECK_TIMEOUT_S):
                return True
            match self._db.history(self._key, limit=1, timeout=_CHECK_TIMEOUT_S):
                case [last] if last.value is None:
                    removed = self._db.get(self._key, revision=last.revision - 1, timeout=_CHECK_TIMEOUT_S)
                    if not removed or removed.lease in (None, held.lease):  # a deliberate delete
                        return False
                    self._db.put(self._key, self._value, lease=held, if_revision=0, timeout=_CHECK_TIMEOUT_S)
        except RequestError as error:  # the next check retries, unless the user may only write
            return not isinstance(error, Forbidden)
        return True
