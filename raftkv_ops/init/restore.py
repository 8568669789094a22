"""`raftkv init --restore`: the one backup file from which all nodes of a new cluster are restored."""

from __future__ import annotations

import hashlib
import shutil
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftkv_client.cli.progress_bar import progress_bar
from raftkv_core._util.files import saving
from raftkv_core.config import load_config
from raftkv_ops.backup_source import BackupSource
from raftkv_server._util.scratch_folders import scratch_folder
from raftkv_server.cli.lazy import installed_plugins
from raftkv_server.fsm.snapshots.snapshot import read_rows
from raftkv_server.node.storage.backup import check_backup, read_backup, read_members, restore, snapshot_in
from raftkv_server.node.storage.non_durable_storage import chunks_of

__all__ = ["BACKUP", "Restore"]

BACKUP: Final = "restore.backup"


@dataclass(frozen=True)
class Restore:
    """A checked backup in the cluster's folder, and the options with which every node restores it."""

    file: Path
    min_revision: int | None
    short: bool

    @classmethod
    def prepare(cls, source: BackupSource, folder: Path, min_revision: int | None, *, short: bool) -> Restore:
        """Fetch and validate the backup, and store it in `folder`.

        An error leaves the folder unchanged. Raises RaftkvError or OSError.
        """
        is_new = not folder.exists()
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        try:
            with scratch_folder(folder) as scratch:
                file = source.fetch(scratch)
                check_backup(file, min_revision, short=short)
                if source.address:
                    file.replace(folder / BACKUP)
                else:
                    deque(read_rows(snapshot_in(file)), maxlen=0)  # detect corruption here rather than on each host
                    with file.open("rb") as given, saving(folder / BACKUP) as copy:
                        shutil.copyfileobj(given, copy)
        except BaseException:
            if is_new:
                with suppress(OSError):
                    folder.rmdir()
            raise

        return cls(folder / BACKUP, min_revision, short)

    @property
    def options(self) -> list[str]:
        """The command-line options to pass to `raftkv restore`."""
        options = []
        if self.min_revision is not None:
            options.append(f"--min-revision={self.min_revision}")
        if self.short:
            options.append("--short-revisions")
        return options

    def cluster_id(self) -> str:
        return read_backup(self.file).header.cluster_id.hex()

    def members(self) -> list[str]:
        return read_members(self.file)

    def checksum(self) -> str:
        digest = hashlib.sha256()
        for chunk in chunks_of(self.file):
            digest.update(chunk)
        return digest.hexdigest()

    def fill(self, config_file: Path) -> None:
        """Restore the backup into the data directory of a node on this host."""
        registry = installed_plugins()
        config = load_config(config_file, environ={}, options={}, registry=registry).config
        with progress_bar(f"restoring {config.node.id}") as progress:
            restore(config, registry, self.file, progress, min_revision=self.min_revision, short=self.short)
