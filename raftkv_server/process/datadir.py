"""The data directory: its layout, its lock and its identity.

    DATA/identity.json    cluster id, node id, engines, format version
    DATA/lock             held while a node runs; contains the pid of the holder
    DATA/faulty           the reason, if this node's data once differed from the other members'
    DATA/damaged/         the store, while the node repairs it (`node/damage/files.py`)
    DATA/unrestored       exists until `raftkv restore` has loaded the cluster's initial data
    DATA/joining          exists while the node asks to join a cluster
    DATA/beginning        left by `raftkv begin`, until the node has begun a cluster
    DATA/overtaken        the address at which this restored node found another cluster; it starts no more
    DATA/recovering       exists while `raftkv recover` changes the directory
    DATA/migrating        exists while `raftkv migrate` changes the directory; holds the target (`Migration`)
    DATA/log/  DATA/storage/  DATA/consensus/  DATA/streams/
    DATA/run/             resolved.json, socket (path of the node socket), node.pid, crashes, hiding

A process that only needs paths uses `Layout`. One that opens the data must hold the lock:

    with DataDirectory.open(config) as data:
        data.storage, data.identity.cluster_id, data.adopt_cluster_id(...), data.prepare_socket()

The lock is an `flock`, so the kernel releases it however the process ends. It is on the directory, which nobody takes
for a leftover, and on the file, which is all that earlier releases lock. The supervisor takes it first and passes its
descriptors to the node, so the directory stays locked while a dead node is restarted.
"""

from __future__ import annotations

import errno
import os
import re
import shutil
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Annotated, Final

import msgspec

from raftkv_core import system
from raftkv_core._util.files import make_folder, sync, write_file
from raftkv_core.config import Config
from raftkv_core.config.node_id import IDENTITY_FILE
from raftkv_core.errors import DataDirectoryError, DirectoryFull, DirectoryLocked, IdentityMismatch, Unavailable
from raftkv_server.process import socketdir
from raftkv_server.process.owners import Owner, other_owner

__all__ = [
    "FORMAT",
    "LOCK_FD",
    "DataDirectory",
    "DirectoryIdentity",
    "DirectoryLock",
    "Layout",
    "Migration",
    "identify",
    "read_identity",
    "read_migration",
    "write_file",
]

FORMAT: Final = 1
"""Version of the directory layout."""

LOCK_FD: Final = "RAFTKV_LOCK_FD"
"""Environment variable of the node: the lock's descriptors, with commas, if the supervisor holds it already."""

_PID_BYTES: Final = 8
"""Size of the longest pid with a line end."""

_NO_ROOM: Final = (errno.ENOSPC, errno.EDQUOT)


def _note_pid(path: Path) -> None:
    descriptor = system.open_file(path, os.O_WRONLY | os.O_CREAT)
    try:
        _write_pid(descriptor)
    finally:
        os.close(descriptor)


def _write_pid(descriptor: int) -> None:
    """Overwrite the pid in place, so that this needs no disk space if the file exists. Always write the same length
    at once, so that no reader sees the rest of an older pid. A shell's `$(cat FILE)` strips the line ends."""
    system.write_at(descriptor, (b"%d" % os.getpid()).ljust(_PID_BYTES, b"\n"), 0)


def _read_pid(descriptor: int) -> str | None:
    """Return what `_write_pid` wrote; "" for an empty file, and None for any other content."""
    content = system.read_at(descriptor, _PID_BYTES + 1, 0)
    is_ours = len(content) in (0, _PID_BYTES) and re.fullmatch(rb"\d*\n*", content)
    return content.decode().strip() if is_ours else None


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
        self.beginning_file = self.path / "beginning"
        self.overtaken_file = self.path / "overtaken"
        self.recovery_file = self.path / "recovering"
        self.migration_file = self.path / "migrating"
        self.log = self.path / "log"
        self.log_reserve = self.log / "reserve"
        self.storage = self.path / "storage"
        self.consensus = self.path / "consensus"
        self.streams = self.path / "streams"
        self.run = self.path / "run"
        self.resolved_file = self.run / "resolved.json"
        self.socket_file = self.run / "socket"
        self.crashes_file = self.run / "crashes"
        self.hiding_file = self.run / "hiding"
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

    def read_hiding(self) -> list[str]:
        """Return the tables in which the node has found that damage hides rows."""
        with suppress(FileNotFoundError):
            return self.hiding_file.read_text("utf-8", "replace").split()
        return []

    def lock_holder(self) -> str:
        """Return the pid of the last process that took the lock, or "unknown"."""
        with suppress(OSError), self.lock_file.open("rb") as file:
            return _read_pid(file.fileno()) or "unknown"
        return "unknown"

    def require_store(self) -> None:
        """Raise DataDirectoryError if the store is set aside for a repair."""
        if self.damaged.exists():
            raise DataDirectoryError(
                f"the store in {self.path} is damaged and waits for its repair; start the node, use another "
                "member, or export what is readable with `raftkv salvage`"
            )

    def write_running(self, path: Path, data: bytes) -> None:
        """Write a small file. If the disk is full, release the log's reserve first. Raises DirectoryFull."""
        self.with_room(path, lambda: write_file(path, data))

    def with_room(self, path: Path, write: Callable[[], None]) -> None:
        """Call `write` to create `path`; if the disk is full, release the log's reserve and try again."""
        for is_last in (False, True):
            try:
                write()
            except OSError as error:
                if error.errno not in _NO_ROOM:
                    raise
                if is_last:
                    raise DirectoryFull(
                        f"no space left for {path}; free some space on its file system, then start again"
                    ) from error
                self.log_reserve.unlink(missing_ok=True)
            else:
                return

    def holds_data(self) -> bool:
        """Return whether a node has ever written here: an identity file, or anything in the data folders."""
        return self.identity_file.exists() or any(
            folder.is_dir() and any(folder.iterdir()) for folder in self._with_data
        )

    def has_joined(self) -> bool:
        """Return whether the node has been a member. Only meaningful for one with `node.join_addr`."""
        return self.holds_data() and not self.joining_file.exists()

    def ask_to_begin(self) -> None:
        """Let a node with `node.auto_join` begin a cluster, now or at its next start. Raises OSError."""
        make_folder(self.path)
        write_file(self.beginning_file, b"raftkv begin\n")

    def refuse_if_overtaken(self) -> None:
        """Raise DataDirectoryError if this restored node has ever found another cluster, which may now be down."""
        if self.overtaken_file.exists():
            address = self.overtaken_file.read_text("utf-8", "replace").strip()
            raise DataDirectoryError(
                f"a member of a cluster has answered at {address}, so this restored node begins no second one. To "
                f"join that cluster, move {self.path} away. To keep the restored data, empty the other nodes, and "
                f"then delete {self.overtaken_file}, or restore again into an empty directory"
            )

    def forget(self) -> None:
        """Remove all data of a node whose creation failed. The `unrestored` mark goes last."""
        for folder in self._with_data:
            shutil.rmtree(folder, ignore_errors=True)
        self.identity_file.unlink(missing_ok=True)
        self.unrestored_file.unlink(missing_ok=True)

    @property
    def _with_data(self) -> Sequence[Path]:
        return self.log, self.storage, self.consensus, self.streams


_Id = Annotated[str, msgspec.Meta(pattern="^([0-9a-fA-F]{2})*$")]


class DirectoryIdentity(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """The directory's identity. `cluster_id` is 32 hex digits, or "" until the node has one."""

    format: int
    directory_id: _Id = ""
    """32 hex digits, generated with the directory. Peers treat a node with another directory as a different node."""
    cluster_id: _Id
    node_id: str
    storage: str
    consensus: str


class Migration(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The target of a change of consensus engine."""

    to: str
    """Name of the new engine."""
    history_id: str
    """Id of the new epoch, 32 hex digits."""
    members: tuple[tuple[str, str, str], ...]
    """Node id, address and data directory id of each member."""


class DirectoryLock:
    """Exclusive use of a data directory, until `close` or the end of every process that has the descriptors.

    If root locks another user's directory, that user gets all that root has written there, at `close`.
    """

    def __init__(self, descriptors: Sequence[int], owner: Owner | None = None) -> None:
        self.descriptors = descriptors
        self._owner = owner

    @classmethod
    def acquire(cls, layout: Layout) -> DirectoryLock:
        """Take the lock, creating the directory if necessary. Raises DirectoryLocked, which names the holder."""
        with ExitStack() as undo:
            try:
                owner = other_owner(layout.path)
                make_folder(layout.path)
                undo.callback(os.close, file := system.open_file(layout.lock_file, os.O_RDWR | os.O_CREAT))
                system.lock(file)
                undo.callback(os.close, guard := system.guard_lock_file(layout.lock_file))
            except BlockingIOError:
                raise DirectoryLocked(
                    f"data directory {layout.path} is in use by process {layout.lock_holder()}; "
                    "stop that process or choose another directory"
                ) from None
            except OSError as error:
                raise DataDirectoryError(
                    f"data directory {layout.path} is unusable: {error.strerror}; "
                    "make it writable for this user or choose another directory"
                ) from error
            lock = cls((guard, file), owner)
            lock._give_back()  # now too, so that the next command still finds the owner if this one is killed
            if layout.identity_file.exists() or _read_pid(file) is not None:  # otherwise it is somebody's own file
                layout.with_room(layout.lock_file, lambda: _write_pid(file))
            undo.pop_all()
        return lock

    @classmethod
    def inherit(cls, layout: Layout, environ: Mapping[str, str]) -> DirectoryLock | None:
        """Return the lock that the supervisor passed on, or None if there is none."""
        numbers = environ.get(LOCK_FD)
        if numbers is None:
            return None
        descriptors = [int(number) for number in numbers.split(",")]
        for descriptor in descriptors:
            os.set_inheritable(descriptor, False)
        first = (
            layout.path if len(descriptors) > 1 else layout.lock_file
        )  # a supervisor of 0.1.5 passes only the file
        if not os.path.samestat(os.fstat(descriptors[0]), first.stat()):
            raise DataDirectoryError(f"{LOCK_FD} is not the lock of {layout.path}; start the node without it")
        return cls(descriptors)

    def close(self, *, for_children: bool = False) -> None:
        """With `for_children`, their copies of the descriptors lose the lock too. Raises DataDirectoryError if root's
        files cannot be left to the directory's owner."""
        try:
            self._give_back()
        finally:
            descriptors, self.descriptors = self.descriptors, ()  # first, as another thread may fork
            for descriptor in descriptors:
                if for_children:
                    system.unlock_copies(descriptor)
                os.close(descriptor)

    def leave_to_parent(self) -> None:
        """Call this in a forked child, whose copy of the lock would outlast its parent."""
        self._owner = None
        self.close()

    def _give_back(self) -> None:
        if (owner := self._owner) is None:
            return
        try:
            owner.give_back()
        except OSError as error:
            raise DataDirectoryError(
                f"{owner.top} belongs to user {owner.uid}, and root cannot leave its files to that user: "
                f"{error.strerror}; run this as the owner"
            ) from error


class DataDirectory(Layout):
    """A data directory that belongs to this node and that this process has locked."""

    def __init__(self, path: Path, lock: DirectoryLock, identity: DirectoryIdentity) -> None:
        super().__init__(path)
        self._lock: DirectoryLock | None = lock
        self._socket = ""
        """Path of the node socket, after `prepare_socket`."""
        self.identity = identity

    @classmethod
    def open(
        cls,
        config: Config,
        *,
        environ: Mapping[str, str] = os.environ,
        recovering: bool = False,
        migrating: bool = False,
        restoring: bool = False,
    ) -> DataDirectory:
        """Take the lock (or the supervisor's), check the directory's identity, and create its folders.

        `recovering` and `migrating` also open a directory in which that operation was interrupted. `restoring` marks
        a new directory as unrestored before it writes anything else.

        Raises DirectoryLocked, IdentityMismatch, or DataDirectoryError if the directory is unusable.
        """
        layout = Layout(config.node.data_dir)
        lock = DirectoryLock.inherit(layout, environ) or DirectoryLock.acquire(layout)
        if restoring and layout.holds_data():
            lock.close()
            raise DataDirectoryError(
                f"{layout.path} is no longer empty and was not changed; restore into an empty directory"
            )
        try:
            identity = identify(layout, config)
            if layout.recovery_file.exists() and not recovering:
                raise DataDirectoryError(
                    f"the recovery of data directory {layout.path} was interrupted; complete it with: raftkv "
                    "recover --force-new-cluster --config CONFIG"
                )
            layout.refuse_if_overtaken()
            if not migrating and (begun := read_migration(layout)):
                raise DataDirectoryError(
                    f"the change of engine in data directory {layout.path} was interrupted; complete it with: "
                    f"raftkv migrate --config CONFIG --to {begun.to}"
                )
            for folder in (layout.log, layout.storage, layout.consensus, layout.streams, layout.run):
                folder.mkdir(mode=0o700, exist_ok=True)
            data = cls(layout.path, lock, identity)
            if restoring:
                data.mark_unrestored()
            if config.node.auto_join and not layout.holds_data():
                data.begin_joining()
            if identity != read_identity(layout):
                layout.with_room(layout.identity_file, data._write_identity)
            layout.with_room(layout.pid_file, lambda: _note_pid(layout.pid_file))
        except BaseException:
            if restoring:
                layout.forget()
            lock.close()
            raise
        return data

    def adopt_cluster_id(self, cluster_id: str) -> None:
        """Store the cluster's id (32 hex digits) durably. Once set, it can never change."""
        known = self.identity.cluster_id
        if known == cluster_id:
            return
        if known:
            raise IdentityMismatch(_mismatch(self, "cluster", known, cluster_id))
        self.identity.cluster_id = cluster_id
        self._write_identity()

    @property
    def faulty(self) -> str:
        """The reason not to trust the data here, or ""."""
        return self.faulty_file.read_text(encoding="utf-8").strip() if self.faulty_file.exists() else ""

    def mark_faulty(self, reason: str) -> None:
        """Store the reason durably; only a repair removes it. Raises OSError."""
        write_file(self.faulty_file, f"{reason}\n".encode())

    def mark_unrestored(self) -> None:
        """Mark the directory as empty until `raftkv restore` has loaded the cluster's initial data: before that, no
        entry can be applied. Raises OSError."""
        write_file(self.unrestored_file, b"raftkv restore\n")

    def begin_joining(self) -> None:
        """From now on, every start asks to join the cluster, until `end_joining`. Raises DirectoryFull or OSError."""
        if not self.joining_file.exists():
            self.write_running(self.joining_file, b"node.join_addr\n")

    def end_joining(self) -> None:
        """Stop asking, because this node is a member. If it is removed later, it does not ask again."""
        if self.joining_file.exists():
            _remove(self.joining_file)

    def end_beginning(self) -> None:
        """Drop the request of `ask_to_begin`, so that it acts only once."""
        if self.beginning_file.exists():
            _remove(self.beginning_file)

    def mark_overtaken(self, address: str) -> None:
        """Record that another cluster answers at `address`; see `refuse_if_overtaken`. Raises DirectoryFull or
        OSError."""
        self.write_running(self.overtaken_file, f"{address}\n".encode())

    def begin_recovery(self) -> None:
        """From now on, only a recovery can open this directory."""
        write_file(self.recovery_file, b"raftkv recover --force-new-cluster\n")

    def end_recovery(self) -> None:
        _remove(self.recovery_file)

    def begin_migration(self, migration: Migration) -> None:
        """From now on, only `raftkv migrate` can open this directory."""
        write_file(self.migration_file, _document(migration))

    def end_migration(self, migration: Migration) -> None:
        """Assign the directory to the new engine."""
        self.identity.consensus = migration.to
        self._write_identity()
        _remove(self.migration_file)

    def clear_engine(self) -> None:
        """Remove the old engine's files and the log."""
        for folder in (self.log, self.consensus):
            shutil.rmtree(folder)
            folder.mkdir(mode=0o700)

    def prepare_socket(self) -> Path:
        """Return a free path for the node socket, short even if this directory's path is long, and record it in
        `run`.

        A node that replaces a dead one gets the same path, so its workers can reconnect.
        """
        recorded = socketdir.read_record(self.socket_file)
        socket = socketdir.reuse(recorded) or socketdir.create(self.run)
        self._socket = str(socket)
        if str(socket) != recorded:
            self.write_running(self.socket_file, os.fsencode(socket) + b"\n")
        return socket

    def close(self, *, for_children: bool = False) -> None:
        """Remove the socket and pid file, then release the lock. May be called twice."""
        if self._lock is None:
            return
        with suppress(OSError):  # a failed disk has been reported already; the next start cleans up
            if self._socket:
                socketdir.remove(self._socket)
                self.socket_file.unlink(missing_ok=True)
            self.pid_file.unlink(missing_ok=True)
        lock, self._lock = self._lock, None  # first, as another thread may fork
        lock.close(for_children=for_children)

    def leave_to_parent(self) -> None:
        """Call this in a forked child, whose copy of the lock would outlast its parent."""
        if self._lock is not None:
            self._lock.leave_to_parent()
            self._lock = None

    def __enter__(self) -> DataDirectory:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _write_identity(self) -> None:
        write_file(self.identity_file, _document(self.identity))


def _document(content: msgspec.Struct) -> bytes:
    return msgspec.json.format(msgspec.json.encode(content), indent=2) + b"\n"


def _remove(mark: Path) -> None:
    mark.unlink()
    sync(mark.parent)


def read_identity(layout: Layout) -> DirectoryIdentity | None:
    """Return the directory's identity, or None if no node ever wrote here. Raises DataDirectoryError."""
    try:
        data = layout.identity_file.read_bytes()
    except FileNotFoundError:
        if layout.holds_data():
            raise DataDirectoryError(
                f"data directory {layout.path} holds data but no identity.json, so its owner is unknown; "
                "restore that file from a copy, or move the directory away and start with an empty one"
            ) from None
        return None
    try:
        return msgspec.json.decode(data, type=DirectoryIdentity)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise DataDirectoryError(
            f"{layout.identity_file} is damaged ({error}); restore it from a copy, or replace this node "
            "(`raftkv members replace`; for a lone node, `raftkv restore`)"
        ) from None


def read_migration(layout: Layout) -> Migration | None:
    """Return the interrupted change of engine, if there is one. Raises DataDirectoryError."""
    try:
        return msgspec.json.decode(layout.migration_file.read_bytes(), type=Migration)
    except FileNotFoundError:
        return None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise DataDirectoryError(
            f"{layout.migration_file} is damaged ({error}); replace this node (a new node id and an empty data "
            "directory)"
        ) from None


def identify(layout: Layout, config: Config) -> DirectoryIdentity:
    """Return the directory's identity, or a new one for an empty directory. Raises IdentityMismatch if it belongs to
    another cluster, node or engine."""
    wanted = DirectoryIdentity(
        format=FORMAT,
        directory_id=os.urandom(16).hex(),
        cluster_id=config.cluster.id,
        node_id=config.node.id,
        storage=config.storage.name,
        consensus=config.consensus.name,
    )
    found = read_identity(layout)
    if found is None:
        return wanted
    if found.format != FORMAT:
        raise IdentityMismatch(
            f"data directory {layout.path} has format {found.format}, but this release supports format {FORMAT}; "
            f"use the release that wrote it. {_IF_DAMAGED}"
        )
    for what, there, here in (
        ("cluster", found.cluster_id, wanted.cluster_id),
        ("node", found.node_id, wanted.node_id),
        ("storage", found.storage, wanted.storage),
        ("consensus", found.consensus, wanted.consensus),
    ):
        if there != here and there and here:
            raise IdentityMismatch(_mismatch(layout, what, there, here))
    found.directory_id = found.directory_id or wanted.directory_id  # the first release did not write it
    return found


_IF_DAMAGED: Final = "If identity.json is damaged instead, replace this node"
_KEYS: Final = {
    "cluster": "cluster.id",
    "node": "node.id",
    "storage": "storage.use",
    "consensus": "consensus.use",
}


def _mismatch(layout: Layout, what: str, there: str, here: str) -> str:
    remedy = f"set {_KEYS[what]} = {there!r} or choose another node.data_dir"
    if what == "storage":
        remedy += "; to change the storage engine, use backup and restore"
    if what == "consensus":
        remedy += "; to change the consensus engine, use raftkv migrate on a sealed cluster, or backup and restore"
    return f"data directory {layout.path} belongs to {what} {there!r}, not to {here!r}; {remedy}. {_IF_DAMAGED}"
