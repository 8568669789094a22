"""The embedded stores behind `file:` and `memory:` URLs.

The client library finds them by entry points, and shares each store among its clients. They implement
`raftkv_client.connections.local.Store`.
"""

from __future__ import annotations

import logging
import multiprocessing.util
import shutil
import socket
import tempfile
import time
from collections.abc import Mapping
from concurrent.futures import Future, wait
from typing import Final

from raftkv_client.values import Entry
from raftkv_core.config import Config, load_config
from raftkv_core.errors import DirectoryLocked, RaftkvError
from raftkv_core.registry import Registry
from raftkv_core.system import IS_LINUX, boottime
from raftkv_ops.local.in_process_host import Host, cannot_share
from raftkv_ops.local.keepalive_session import Session
from raftkv_ops.local.launch import find_python, is_closed_to_owner, launch_server
from raftkv_ops.local.memory_store_lock import MemoryLock
from raftkv_ops.local.node import NodeThread
from raftkv_ops.local.server_connection import Purpose, dial, is_outdated, is_served, remove_dead_address
from raftkv_ops.local.store_layout import FolderId, StoreFolder
from raftkv_server._util.error_advice import describe_with_advice
from raftkv_server._util.store_threads import call_for_store, current_store
from raftkv_server.process.datadir import Layout

__all__ = ["FileStore", "MemoryStore", "memory_config"]

_RETRY_INTERVAL_S: Final = 0.02
_SUCCESSOR_TIMEOUT_S: Final = 5.0
"""How long a program that cannot start a server waits for that of another program."""
_OPEN_ERRORS: Final = (RaftkvError, OSError, RuntimeError)
"""The errors that opening a store can meet. Python raises RuntimeError if the system refuses a thread."""

_logger = logging.getLogger("raftkv")
# Without a handler, Python would print the warnings to the program's standard error.
_logger.addHandler(logging.NullHandler())


class FileStore:
    """A single-node store in a `raftkv up` folder.

    The store is closed until the first `connect`. Then either this process runs the node itself (`_host`), or it has
    a `_session` with a background server, which several processes share. While that server starts, `_launch` is set.

    If the folder is removed or replaced meanwhile, the next call in each process fails, and the call after that opens
    what is there now. Background work, such as a view, never creates a store. A server whose code has changed hands
    the store to a successor, and all locks are kept.
    """

    def __init__(self, name: str) -> None:
        self._folder = StoreFolder(name)
        self._folder_id: FolderId = None
        self._host: Host | None = None
        self._session: Session | None = None
        self._launch: Future[None] | None = None
        """The pending server launch.

        Calls with short timeouts share it, as further servers would only slow it down.
        """
        self._may_host = True
        """False in a fork of a host, whose copy of the node's storage can be neither closed nor opened again."""
        self._is_opening = False
        self._is_shared = False
        """Whether a server session was opened since the last `release`.

        Other processes may then depend on the server.
        """

    def connect(self, timeout_s: float) -> socket.socket:
        """Open the store if necessary, and return a new connection, retrying until the timeout. Raises OSError."""
        # If the store's directory was removed, a background task such as a view's watch fails here. The error below
        # is raised only once, and must reach a call of the program itself.
        self._folder.check_may_open()
        if self.is_removed():
            self.release()
            raise OSError(
                "the store's directory was removed or replaced while it was open; the next call opens what is there "
                "now, or a new store. Close all clients before you remove a store"
            )

        deadline = boottime() + timeout_s
        try:
            while (sock := self._try_to_connect(deadline)) is None:
                if boottime() >= deadline:
                    raise TimeoutError
                time.sleep(_RETRY_INTERVAL_S)
        except TimeoutError as error:
            # Whichever step has timed out, the message names the likely cause.
            raise self.timeout_error() from error
        except _OPEN_ERRORS as error:
            self.release()
            raise OSError(describe_with_advice(error)) from error

        return sock

    def timeout_error(self) -> TimeoutError:
        found_no_host = self._is_shared or not self._may_host or self._folder.other_owner()
        if self._launch and found_no_host:
            # The lock's pid is not shown: the last server may have exited, and another program may have its pid.
            return TimeoutError("its server is still starting; allow a longer timeout")
        return TimeoutError(
            f"process {self._folder.host.lock_holder()} has it open, and did not share it in time; if that process "
            "is stopped or hangs, resume or kill it, and otherwise allow a longer timeout"
        )

    def is_removed(self) -> bool:
        return self._folder_id is not None and self._folder_id != self._folder.identify()

    def needs_this_thread(self) -> bool:
        return current_store() is self

    def get(self, key: bytes) -> tuple[Entry | None] | None:
        host = self._host
        return None if host is None or self.is_removed() else host.node.direct_reads.get(key)

    def get_many(self, keys: list[bytes]) -> list[Entry | None] | None:
        host = self._host
        return None if host is None or self.is_removed() else host.node.direct_reads.get_many(keys)

    def release(self) -> None:
        self._folder_id = None
        self._launch = None
        self._is_shared = False
        self._close()

    def leave_to_parent(self) -> None:
        """In a forked child, drop the parent's node, session and locks without closing them for the parent."""
        if self._is_opening:
            # The store was being opened on a thread that the child does not have.
            self._may_host = self._is_opening = False
            self._folder.drop_inherited_locks()
        if self._host is not None:
            self._host.leave_to_parent()
            self._may_host = False
            _FORKED_HOSTS.append(self._host)
        if self._session is not None:
            self._session.leave_to_parent()
        self._host = self._session = self._launch = self._folder_id = None

    def at_exit(self) -> None:
        """Do nothing: the log has every acknowledged write, and the server notices the end of a session."""

    def _try_to_connect(self, until: float) -> socket.socket | None:
        """Make one attempt to open the store and connect. Return None if the caller should retry."""
        if self._host is None and self._session is None:
            self._open(until)
        if self._host is not None and self._host.is_serving:
            self._folder_id = self._host.folder_id
            return self._host.node.connect()
        if self._session is not None and self._session.wait_until_open(_left_s(until)):
            self._folder_id = self._folder_id or self._folder.identify()
            return dial(self._folder, Purpose.HTTP, _left_s(until))
        self._close()
        return None

    def _open(self, until: float) -> None:
        """Connect to a running server, or else run the node in this process, or else launch a server."""
        folder = self._folder
        if Layout(folder.path).identity_file.exists():
            raise OSError(
                "the path is a node's data directory; use the path given to `raftkv up --data-dir`, or a new one"
            )
        if self._try_to_join_server(until):
            return

        python = find_python()
        is_new = not folder.path.exists()
        # Root keeps a new store that the owner could not serve, as in a container whose Python lies below /root.
        folder.create(stays_with_root=is_new and (python is None or is_closed_to_owner(python, folder)))
        if self._should_run_in_process(python) and self._try_to_run_in_process():
            return

        if python is None:
            holder = folder.host.lock_holder()
            raise cannot_share(
                folder, f"process {holder} has the store open; a frozen program (PyInstaller) cannot share it"
            )
        # Another process has the store open, or this one must not run the node itself. Either way it needs a server.
        if boottime() < until:
            self._launch_or_wait_for_server(python, until)

    def _try_to_join_server(self, until: float) -> bool:
        """Open a session with the store's background server, and return whether there is one."""
        sock = dial(self._folder, Purpose.SESSION, _left_s(until))
        if not sock:
            return False
        is_first_session = not self._is_shared
        self._session = Session(sock)
        self._launch = None
        self._is_shared = True
        if is_first_session:
            self._replace_outdated_server(until)
        return True

    def _should_run_in_process(self, python: str | None) -> bool:
        """Return whether this process should run the node itself. `python` is None if it cannot launch a server.

        Root leaves another user's store to a server that runs as that user. Raises OSError if it must, but cannot.
        """
        owner = self._folder.other_owner()
        if owner and python is None:
            raise OSError(
                f"the store belongs to user {owner.uid}; run a frozen program (PyInstaller) as that user, not as root"
            )

        # Once the store has been shared, other processes may depend on a server.
        should_stay_shared = self._is_shared and python
        return self._may_host and not owner and not should_stay_shared

    def _try_to_run_in_process(self) -> bool:
        """Start the node in this process. Return False if another process has the store open."""
        self._is_opening = True
        try:
            call_for_store(self, self._start_host)
        except DirectoryLocked:
            return False
        finally:
            self._is_opening = False
        return True

    def _launch_or_wait_for_server(self, python: str, until: float) -> None:
        try:
            self._launch_server(python, _left_s(until))
        except OSError:
            if not (self._is_shared and self._wait_for_successor(until)):
                raise

    def _start_host(self) -> None:
        self._host = Host(self._folder, Registry.discover(), self._is_server_waiting)

    def _launch_server(self, python: str, timeout_s: float) -> bool:
        """Launch a server, and return whether it listens within `timeout_s`.

        Raises OSError if this environment cannot run it.
        """
        launch = self._launch = self._launch or call_for_store(self, lambda: launch_server(python, self._folder))
        try:
            if not wait((launch,), timeout_s).done:
                return False
        except BaseException:
            # An interrupt may have left the future's mutex locked, so the future is dropped.
            self._launch = None
            raise
        self._launch = None
        launch.result()
        return True

    def _replace_outdated_server(self, until: float) -> None:
        """Launch a new server if the running server's code has changed.

        If that fails or is slow, keep using the old server.
        """
        python = find_python()
        if python is None or not is_outdated(self._folder, _left_s(until) / 2):
            return
        try:
            if self._launch_server(python, _left_s(until) / 2):
                self._close()
        except OSError as error:
            _logger.warning("cannot replace the outdated server of %s: %s", self._folder.path, error)

    def _wait_for_successor(self, until: float) -> bool:
        """Wait briefly for a server launched by another program, and return whether it responds.

        Used when this program cannot launch the server itself, as after a deploy removed its Python environment.
        """
        until = min(until, boottime() + _SUCCESSOR_TIMEOUT_S)
        while not is_served(self._folder):
            if boottime() >= until:
                return False
            time.sleep(_RETRY_INTERVAL_S)
        return True

    def _is_server_waiting(self) -> bool:
        """Return whether a background server wants to take the store over. Also cleans up after a dead server."""
        try:
            if is_served(self._folder):
                return True
            remove_dead_address(self._folder)
        except (RaftkvError, OSError) as error:
            _logger.debug("not sharing %s with other processes: %s", self._folder.path, error)
        return False

    def _close(self) -> None:
        if self._host is not None:
            self._host.close()
        if self._session is not None:
            self._session.close()
        self._host = self._session = None


_FORKED_HOSTS: Final[list[Host]] = []
"""Hosts inherited through a fork. They are never freed, as their finalizers would act on the parent's files."""


def _left_s(until: float) -> float:
    return max(0.001, until - boottime())


class MemoryStore:
    """The embedded store behind a `memory:` URL: keys are in memory, and the log is in a temporary directory."""

    def __init__(self, name: str) -> None:
        self._lock = MemoryLock(name)
        self._folder = ""
        self._node: NodeThread | None = None
        self._restarts = True
        self._is_parents = False

    def connect(self, _timeout_s: float) -> socket.socket:
        """Return a new connection, starting the node on first use and after it has ended. Raises OSError."""
        if self._is_parents:
            raise OSError("the in-memory store belongs to the parent process; to share a store, use file:FOLDER")
        try:
            node = self._node
            if node is None or (node.has_ended.is_set() and self._restarts):
                node = call_for_store(self, self._start_node)
            return node.connect()
        except _OPEN_ERRORS as error:
            raise OSError(describe_with_advice(error)) from error

    def _start_node(self) -> NodeThread:
        """Start the node, the first time in a new temporary directory."""
        if not self._folder:
            self._lock.acquire()
            self._folder = tempfile.mkdtemp(prefix="raftkv-memory-")
            # A forked process ends without running the handlers of `atexit`.
            if multiprocessing.parent_process() is not None:
                multiprocessing.util.Finalize(None, self.at_exit, exitpriority=-1)

        registry = Registry.discover()
        self._node = NodeThread(memory_config(self._folder, registry), registry)
        return self._node

    def timeout_error(self) -> TimeoutError:
        return TimeoutError("another thread is still opening it; allow a longer timeout")

    def is_removed(self) -> bool:
        return False

    def needs_this_thread(self) -> bool:
        return current_store() is self

    def get(self, key: bytes) -> tuple[Entry | None] | None:
        return None if self._node is None or self._is_parents else self._node.direct_reads.get(key)

    def get_many(self, keys: list[bytes]) -> list[Entry | None] | None:
        return None if self._node is None or self._is_parents else self._node.direct_reads.get_many(keys)

    def release(self) -> None:
        """Do nothing: a memory store lives as long as the process."""

    def leave_to_parent(self) -> None:
        self._is_parents = self._is_parents or bool(self._folder)
        self._folder = ""
        self._lock.leave_to_parent()
        if self._node is not None:
            self._node.data.leave_to_parent()

    def at_exit(self) -> None:
        """Remove the store's temporary directory, and release its lock."""
        if not self._folder:
            return
        # Windows may refuse to remove a folder with open files.
        if self._node is not None and not IS_LINUX:
            self._restarts = False
            self._node.stop()
        shutil.rmtree(self._folder, ignore_errors=True)
        self._lock.release()


def memory_config(
    folder: str, registry: Registry, ports: tuple[int, int] | None = None, environ: Mapping[str, str] | None = None
) -> Config:
    """Return the configuration of a node whose data need not survive its process.

    `ports` are those for clients and for management, if the node listens. `environ` can set further options.
    """
    http_port, management_port = ports or (0, 0)
    options = {
        "node.id": "node1",
        "node.data_dir": folder,
        "node.bootstrap": True,
        "storage.use": "memory",
        "consensus.use": "solo",
        "log.sync": False,
        "transport.http.bind": f"127.0.0.1:{http_port}",
        "transport.http.management_bind": f"127.0.0.1:{management_port}" if ports else "",
    }
    return load_config(None, environ=environ or {}, options=options, registry=registry).config
