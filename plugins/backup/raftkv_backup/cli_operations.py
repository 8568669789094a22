"""Backup operations for the commands `backups`, `init` and `up`. Importable without the optional dependencies.

Failures raise a RaftkvError that suggests a fix and never contains credentials.
"""

# ruff: noqa: PLC0415

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from datetime import datetime, timezone
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

import typer

from raftkv_backup.plugin import BACKUP
from raftkv_backup.target_address import check_address, credentials_template, read_secret
from raftkv_client import InvalidRequest
from raftkv_client.cli.plugins import parse_time, printable, progress_bar
from raftkv_core.errors import ConfigError

if TYPE_CHECKING:
    from raftkv_backup.restore import Fetched
    from raftkv_backup.series_listing import Epoch
    from raftkv_backup.undecryptable import KeyHistory

__all__ = [
    "ask_epoch",
    "check_address",
    "credentials_template",
    "fetch",
    "find_archived",
    "find_key_history",
    "find_unreadable",
    "list_epoch_ids",
    "make_key",
    "public_keys",
    "read_secret",
    "require_libraries",
]


def require_libraries() -> None:
    why = BACKUP.why_incomplete()
    if why:
        raise ConfigError(why)


def make_key() -> tuple[str, str]:
    """Generate an age key pair. Return the contents of the private key file, and the public key."""
    require_libraries()
    from raftkv_backup import encryption

    return encryption.make_key()


def public_keys(key_file: Path) -> list[str]:
    """Return the public key of each private key in a file; at least one."""
    require_libraries()
    from raftkv_backup.encryption import read_identities

    return [str(each.to_public()) for each in read_identities(key_file)]


def list_epoch_ids(address: str, credentials_file: Path | None = None) -> list[str]:
    """Return the ids of all backup series (epochs) in a target, including those without a complete backup."""
    require_libraries()
    from raftkv_backup.series_listing import epoch_ids
    from raftkv_backup.target import Target

    return epoch_ids(Target(address, credentials_file))


def find_unreadable(
    address: str, cluster: str, key_file: Path, credentials_file: Path | None, *, silence_s: float = 0
) -> dict[str, str]:
    """Describe the backups of `cluster` that `key_file` cannot decrypt.

    Returns a message for each affected backup series (epoch), by its id. `silence_s` is a read timeout.
    """
    require_libraries()
    from raftkv_backup.target import Target
    from raftkv_backup.undecryptable import describe_unreadable

    return describe_unreadable(Target(address, credentials_file, silence_s=silence_s), cluster, key_file)


def find_archived(address: str, epoch: Epoch, credentials_file: Path | None) -> list[str]:
    """Return the manifest name of each full backup in `epoch` that is in an archive storage class."""
    from raftkv_backup.catalog import is_archived
    from raftkv_backup.target import Target

    target = Target(address, credentials_file)
    return [cut.name for cut in epoch.catalog.cuts if cut.is_full and is_archived(target, cut)]


def find_key_history(address: str, keys: Sequence[str], credentials_file: Path | None) -> KeyHistory:
    """Return which of the given public keys have been rotated out of the backups, and which are in use."""
    from raftkv_backup.target import Target
    from raftkv_backup.undecryptable import read_key_history

    return read_key_history(Target(address, credentials_file), keys)


def ask_epoch(epochs: Sequence[Epoch]) -> Epoch:
    """Print a numbered list of backup series (epochs), and prompt until the user chooses one.

    Without a terminal, this returns the only series, or raises a ConfigError that lists them all.
    """
    from raftkv_backup.series_listing import choose_epoch

    if not sys.stdin.isatty():
        return choose_epoch(epochs)
    epochs_by_number = {str(number): epoch for number, epoch in enumerate(epochs, 1)}
    for number, epoch in epochs_by_number.items():
        typer.echo(f"{number}) {epoch}", err=True)

    while True:
        choice = typer.prompt(f"Which one (1 to {len(epochs)})", err=True).strip()
        if choice in epochs_by_number:
            return epochs_by_number[choice]


def fetch(
    address: str,
    file: Path | BinaryIO,
    *,
    key_file: Path,
    credentials_file: Path | None = None,
    at: str | None = None,
    epoch: str | None = None,
    choose: Callable[[Sequence[Epoch]], Epoch] | None = None,
) -> Fetched:
    """Download the newest restore point up to the time `at` as an ordinary backup file, and print any warnings.

    `epoch` selects a backup series by a prefix of its id. If several series match, `choose` is called, or an error
    lists them.
    """
    require_libraries()
    from raftkv_backup import restore
    from raftkv_backup.encryption import read_identities
    from raftkv_backup.series_listing import choose_epoch, read_epochs
    from raftkv_backup.target import Target
    from raftkv_server.backups import scratch_folder

    restore_time = None if at is None else _parse_restore_time(at)
    if isinstance(file, Path) and not file.parent.is_dir():
        raise ConfigError(f"the folder {file.parent} does not exist")
    private_keys = read_identities(key_file)
    target = Target(address, credentials_file)
    series = choose_epoch(read_epochs(target, prefix=epoch or ""), choose)

    with progress_bar("fetch") as progress:
        if isinstance(file, Path):
            # A failed download must not leave a partial or older restore point at the destination.
            with scratch_folder(file.parent) as folder:
                temporary_file = Path(folder, "backup")
                fetched = restore.fetch(target, series, private_keys, temporary_file, progress, at=restore_time)
                temporary_file.replace(file)
        else:
            fetched = restore.fetch(target, series, private_keys, file, progress, at=restore_time)

    _print_warnings(fetched)
    return fetched


def _parse_restore_time(at: str) -> datetime:
    try:
        return parse_time(at, datetime.now(timezone.utc))
    except InvalidRequest as error:
        raise ConfigError(str(error)) from None


def _print_warnings(fetched: Fetched) -> None:
    """Print corruption that did not prevent the restore, and any gap in the backups at the requested time."""
    for warning in filter(None, (*fetched.faults, fetched.gap)):
        typer.echo(printable(f"warning: {warning}"), err=True)
