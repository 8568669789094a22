"""Converts a snapshot of etcd into a backup of RaftKV."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import typer

from raftkv_core import commands, system
from raftkv_core.errors import ConfigError
from raftkv_server.backups import build_backup
from raftkv_transport_etcd.migration.batching import copy_commands, lease_commands
from raftkv_transport_etcd.migration.preflight import check_snapshot, find_obstacle
from raftkv_transport_etcd.migration.snapshot import Snapshot, open_snapshot
from raftkv_transport_etcd.migration.users import MovedUsers

__all__ = ["convert"]

_SOURCE: Final = "a snapshot of etcd"


def convert(path: Path, to: Path, *, remedy: str, accept: bool = False, with_subjects: bool = False) -> None:
    """Convert the etcd snapshot at `path` into a RaftKV backup at `to`. Raises RaftkvError or OSError.

    Prints the differences and asks for confirmation unless `accept` is set. `remedy` tells the operator how to
    accept.
    """
    with path.open("rb") as file:
        try:
            system.lock(file.fileno())  # etcd locks its file in the same way
        except BlockingIOError:
            raise ConfigError(f"{path} is in use; stop that etcd, or use `etcdctl snapshot save`") from None

        with open_snapshot(path) as snapshot:
            if not snapshot.has_checksum:
                typer.echo(
                    "warning: this is a member's own file, not a snapshot. It may lack acknowledged writes, and it "
                    "has no checksum that would show damage",
                    err=True,
                )

            findings = check_snapshot(snapshot, with_subjects=with_subjects)
            findings.show()
            if snapshot.has_auth:
                typer.echo(
                    'warning: etcd requires a login. RaftKV does so only with access = "names", which `raftkv init` '
                    "sets and `raftkv up` does not",
                    err=True,
                )

            findings.confirm(accept=accept, remedy=remedy)
            build_backup(_fill(snapshot, findings.users), to)


def _fill(snapshot: Snapshot, users: MovedUsers) -> Iterator[bytes]:
    """Yield the migration commands that fill an empty store with the snapshot's keys, leases and users."""
    keys = ((key, False) for key in snapshot.keys() if not find_obstacle(key))  # noqa: SIM118 - not a dict
    revision = snapshot.revision + 1  # etcd's newest revision may have too many keys for the final batch
    yield from copy_commands(_SOURCE, revision, keys, [])
    yield commands.move_copy(_SOURCE, revision, [], is_last=True)
    yield from lease_commands(_SOURCE, ((each.ID, each.TTL) for each in snapshot.leases()))
    if users.names:
        yield commands.move_names(_SOURCE, users.names, int(time.time()), users.roles)
    yield commands.move_end(_SOURCE, revision)
