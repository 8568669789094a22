"""The files and subdirectories of a data directory.

DATA/identity.json    cluster id, node id, engines, format version
DATA/lock             held while a node runs; contains the pid of the holder
DATA/faulty           the reason, if this node's data once differed from the other members'
DATA/damaged/         the store, while the node repairs it (`node/corruption/repair_files.py`)
DATA/unrestored       exists until `raftkv restore` has loaded the cluster's initial data
DATA/joining          exists while the node asks to join a cluster
DATA/beginning        left by `raftkv begin`, until the node has bootstrapped a cluster
DATA/overtaken        the address at which this restored node found another cluster; it starts no more
DATA/recovering       exists while `raftkv recover` changes the directory
DATA/migrating        exists while `raftkv migrate` changes the directory; holds the target (`Migration`)
DATA/log/  DATA/storage/  DATA/consensus/  DATA/streams/
DATA/run/             resolved.json, socket (path of the node socket), node.pid, crashes, hiding
"""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftkv_core._util.files import make_folder, write_file
from raftkv_core.config.node_id import IDENTITY_FILE
from raftkv_core.errors import DataDirectoryError, DirectoryFull, Unavailable
from raftkv_server.process.datadir.pid_files import read_pid

__all__ = ["Layout"]

_NO_SPACE_ERRNOS: Final = (errno.ENOSPC, errno.EDQUOT)


class Layout:
    """The paths in one data directory. Creates nothing."""

    def __init__(self, path: Path | str) -> None:
        self.path = Path(path)
        self.identity_file = self.path / IDENTITY_FILE
        self.lock_file = self.path / "lock"
        self.faulty_file = self.path / "faulty"
        self.damaged = self.path / "damaged"
        self.unrestored_file = self.path / "unrestored"
        self.joining_file = self.path / "joining"
        self.bootstrap_request_file = self.path / "beginning"
        self.overtaken_file = self.path / "overtaken"
        self.recovery_file = self.path / "recovering"
        self.migration_file = self.path / "migrating"
        self.log = self.path / "log"
        self.log_reserve = self.log / "reserve"
        self.storage = self.path / "storage"
        self.consensus = self.path / "consensus"
        self.streams = self.path / "streams"
        self.run = self.path / "run"
        self.start_reserve = self.run / "reserve"
        self.resolved_file = self.run / "resolved.json"
        self.socket_file = self.run / "socket"
        self.crashes_file = self.run / "crashes"
        self.unreadable_tables_file = self.run / "hiding"
        self.clock_file = self.run / "clock"
        self.pid_file = self.run / "node.pid"
        self.transfer_file = self.run / "transferred"

    def node_socket(self) -> Path:
        """Return the path of the node socket. Raises Unavailable if no node has recorded one."""
        try:
            return Path(os.fsdecode(self.socket_file.read_bytes()).strip())
        except FileNotFoundError:
            raise Unavailable(
                f"no node runs on {self.path}; unless it is starting, run: raftkv serve CONFIG", code="node_away"
            ) from None

    def read_unreadable_tables(self) -> list[str]:
        """Return the tables in which the node has found rows lost to corruption."""
        with suppress(FileNotFoundError):
            return self.unreadable_tables_file.read_text("utf-8", "replace").split()
        return []

    def lock_holder(self) -> str:
        """Return the pid of the last process that took the lock, or "unknown"."""
        with suppress(OSError), self.lock_file.open("rb") as file:
            return read_pid(file.fileno()) or "unknown"
        return "unknown"

    def require_store(self) -> None:
        """Raise DataDirectoryError if the store is corrupt and has been moved aside for repair."""
        if self.damaged.exists():
            raise DataDirectoryError(
                f"the store in {self.path} is damaged and waits for its repair; start the node, use another "
                "member, or export what is readable with `raftkv salvage`"
            )

    def write_running(self, path: Path, data: bytes) -> None:
        """Write a small file. If the disk is full, release reserved space first. Raises DirectoryFull."""
        self.write_using_reserve(path, lambda: write_file(path, data))

    def write_using_reserve(self, path: Path, write: Callable[[], None]) -> None:
        """Call `write` to create `path`. While the disk is full, delete a reserve file, and try again.

        Those files hold no data; they only keep disk space in reserve. Raises DirectoryFull.
        """
        reserves = [self.start_reserve, self.log_reserve]
        while True:
            try:
                return write()
            except OSError as error:
                if error.errno not in _NO_SPACE_ERRNOS:
                    raise
                if not reserves:
                    raise DirectoryFull(
                        f"no space left for {path}; free some space on its file system, then start again"
                    ) from error
            reserves.pop(0).unlink(missing_ok=True)

    def holds_data(self) -> bool:
        """Return whether a node has ever written here: an identity file, or anything in the subdirectories."""
        return self.identity_file.exists() or any(
            folder.is_dir() and any(folder.iterdir()) for folder in self._data_directories
        )

    def has_joined(self) -> bool:
        """Return whether the node has been a member. Only meaningful for one with `node.join_addr`."""
        return self.holds_data() and not self.joining_file.exists()

    def request_bootstrap(self) -> None:
        """Write the marker that lets a `node.auto_join` node bootstrap a cluster, now or at its next start.

        Raises OSError.
        """
        make_folder(self.path)
        write_file(self.bootstrap_request_file, b"raftkv begin\n")

    def refuse_if_overtaken(self) -> None:
        """Raise DataDirectoryError if this restored node has ever found another cluster, which may now be down."""
        if self.overtaken_file.exists():
            address = self.overtaken_file.read_text("utf-8", "replace").strip()
            raise DataDirectoryError(
                f"a running cluster was found at {address}, so this restored node will not bootstrap another. To "
                f"join that cluster, move {self.path} away. To use the restored data instead, stop the other nodes, "
                f"move their data directories aside, and then delete {self.overtaken_file}. Keep those directories, "
                "because they may have newer writes"
            )

    def forget(self) -> None:
        """Remove all data of a node whose creation failed.

        The marker file `unrestored`, which says that a restore is incomplete, is removed last.
        """
        for folder in self._data_directories:
            shutil.rmtree(folder, ignore_errors=True)
        self.identity_file.unlink(missing_ok=True)
        self.unrestored_file.unlink(missing_ok=True)

    @property
    def _data_directories(self) -> Sequence[Path]:
        return self.log, self.storage, self.consensus, self.streams
