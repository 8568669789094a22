"""The `--restore` argument of `init` and `up`: a backup file, or the address of a backup target."""

from __future__ import annotations

import os
import shlex
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final

import typer

from raftkv_core.errors import ConfigError, RaftkvError

__all__ = [
    "CREDENTIALS_VARIABLE",
    "KEY_VARIABLE",
    "SERVICE",
    "At",
    "BackupSource",
    "CredentialsFile",
    "Epoch",
    "KeyFile",
]

SERVICE: Final = "backup"
KEY_VARIABLE: Final = "RAFTKV_BACKUP_KEY_FILE"
CREDENTIALS_VARIABLE: Final = "RAFTKV_BACKUP_CREDENTIALS_FILE"

At = Annotated[
    str | None,
    typer.Option(
        metavar="TIME",
        help='With --restore ADDRESS: the moment, such as 14:02 or "yesterday 18:00". Default: the newest.',
    ),
]
Epoch = Annotated[
    str | None, typer.Option(metavar="ID", help="With --restore ADDRESS: which cluster, if the address has several.")
]
KeyFile = Annotated[Path | None, typer.Option(help="The private key of the backups at ADDRESS.")]
CredentialsFile = Annotated[Path | None, typer.Option(help="File with lines NAME=VALUE that give access to ADDRESS.")]


@dataclass(frozen=True)
class BackupSource:
    """A backup that has not been read yet. `address` is empty for a file."""

    file: Path | None = None
    address: str = ""
    at: str | None = None
    epoch: str | None = None
    key_file: Path | None = None
    credentials_file: Path | None = None

    @classmethod
    def parse(
        cls, text: str, at: str | None, epoch: str | None, key_file: Path | None, credentials_file: Path | None
    ) -> BackupSource:
        """Validate the options of a restore. `text` names one backup file, or a directory or URL with many backups.

        `at` and `epoch` choose a time and a cluster among those many. Raises ConfigError.
        """
        from raftkv_transport_etcd.migration.bolt import find_database  # noqa: PLC0415

        # etcd's data directory stands for the database file in it. Any other path is returned unchanged.
        path = find_database(Path(text)) if text else Path()
        has_many_backups = "://" in text or (text and path.is_dir())
        if not has_many_backups:
            if path.is_file() and (at is not None or epoch is not None):
                raise ConfigError(f"--at and --epoch need a backup target; the file {text!r} holds a single backup")
            return cls(file=path)

        from raftkv_backup import cli_operations  # noqa: PLC0415 - it would slow down every `raftkv up`

        address = cli_operations.check_address(text)
        key_file = key_file or _path_from_environment(KEY_VARIABLE)
        if key_file is None:
            raise ConfigError(
                f"the backups at {address} are encrypted; pass --key-file with their key, which `raftkv init "
                "--backup` wrote as backup.key"
            )

        credentials_file = credentials_file or _path_from_environment(CREDENTIALS_VARIABLE)
        return cls(address=address, at=at, epoch=epoch, key_file=key_file, credentials_file=credentials_file)

    def fetch(self, folder: Path) -> Path:
        """Return the path of a local backup file, downloading or converting the backup into `folder` if needed.

        Raises RaftkvError or OSError.
        """
        if self.file is not None:
            if not self.file.is_file():
                # This is no ConfigError, because a missing file has exit status 1 in all commands.
                raise RaftkvError(
                    f"{self.file} is neither a backup file, nor a directory or URL of backups. If the backup comes "
                    "through a pipe, save it in a file first"
                )
            return _as_backup(self.file, folder)

        from raftkv_backup import cli_operations  # noqa: PLC0415

        assert self.key_file is not None
        file = folder / "fetched.backup"
        fetched = cli_operations.fetch(
            self.address,
            file,
            key_file=self.key_file,
            credentials_file=self.credentials_file,
            at=self.at,
            epoch=self.epoch,
            choose=cli_operations.ask_epoch,
        )
        typer.echo(f"Fetched {fetched}")
        return file


def _as_backup(file: Path, folder: Path) -> Path:
    """If `file` is an etcd snapshot, convert it to a RaftKV backup in `folder`. Return the file to restore."""
    from raftkv_transport_etcd.migration.archives import is_archive  # noqa: PLC0415
    from raftkv_transport_etcd.migration.bolt import is_bolt  # noqa: PLC0415

    if not (is_bolt(file) or is_archive(file)):
        return file
    from raftkv_transport_etcd.migration.convert import convert  # noqa: PLC0415 - it imports protobuf

    remedy = f"Convert it with `raftkv etcd convert {shlex.quote(str(file))} FILE --accept`, and restore that file"
    converted = folder / "converted.backup"
    convert(file, converted, remedy=remedy)
    return converted


def _path_from_environment(variable: str) -> Path | None:
    name = os.environ.get(variable)
    return Path(name) if name else None
