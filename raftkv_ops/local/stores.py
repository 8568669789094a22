"""The stores behind the client's `file:` and `memory:`. It finds them by entry points, and shares each among its
clients; `raftkv_client.connections.local.Store` is their contract."""

from __future__ import annotations

import logging
import shlex
import shutil
import socket
import tempfile
from abc import ABC, abstractmethod

from raftkv_core.config import Config, load_config
from raftkv_core.errors import ConfigError, DirectoryLocked, RaftkvError
from raftkv_core.registry import Registry
from raftkv_core.system import IS_LINUX
from raftkv_ops.local.node import NodeThread
from raftkv_ops.up.layout import ClusterOptions, lay_out
from raftkv_server.process.datadir import DirectoryLock, Layout

__all__ = ["FileStore", "MemoryStore", "memory_config"]

logging.getLogger("raftkv").addHandler(logging.NullHandler())  # or Python would print warnings by itself


class _Store(ABC):
    def __init__(self, name: str) -> None:
        self._name = name
        self._restarts = True
        self._node: NodeThread | None = None

    @abstractmethod
    def _start(self, registry: Registry) -> NodeThread: ...

    def connect(self) -> socket.socket:
        if self._node is None or (self._node.ended.done() and self._restarts):
            try:
                self._node = self._start(Registry.discover())
            except RaftkvError as error:
                raise OSError(str(error)) from error
        return self._node.connect()

    def leave_to_parent(self) -> None:
        if self._node is not None:
            self._node.data.leave_to_parent()


class FileStore(_Store):
    """A folder of `raftkv up` with one node."""

    def _start(self, registry: Registry) -> NodeThread:
        root = Layout(self._name)
        if root.identity_file.exists():
            raise ConfigError(
                "it is the data directory of a node; name the folder of `raftkv up --data-dir`, or a new one"
            )
        try:
            lock = DirectoryLock.acquire(root)
            try:
                wanted = ClusterOptions(nodes=None if any(root.path.glob("node1/*.toml")) else 1)
                return NodeThread(lay_out(root.path, wanted, registry, {})[0].config, registry)
            finally:
                lock.close(for_children=True)
        except DirectoryLocked as error:
            raise OSError(
                f"{error}. To share a store among processes, serve it with `raftkv up --data-dir "
                f"{shlex.quote(self._name)}`, and use the URL that it prints"
            ) from error

    def release(self) -> None:
        if self._node is not None:
            self._node.stop()
            self._node = None

    def at_exit(self) -> None:
        """Do nothing: the log has every acknowledged write."""


class MemoryStore(_Store):
    """Keeps its keys in memory, and its log in a temporary folder."""

    _folder = ""

    def _start(self, registry: Registry) -> NodeThread:
        self._folder = self._folder or tempfile.mkdtemp(prefix="raftkv-memory-")
        return NodeThread(memory_config(self._folder, registry), registry)

    def release(self) -> None:
        """Do nothing: it lasts as long as the process."""

    def at_exit(self) -> None:
        if self._node is not None and not IS_LINUX:  # Windows may keep a folder with open files
            self._restarts = False
            self._node.stop()
        if self._folder:
            shutil.rmtree(self._folder, ignore_errors=True)


def memory_config(folder: str, registry: Registry, port: int = 0) -> Config:
    """Return the configuration of a node whose data need not survive its process. It listens at most on `port`."""
    options = {
        "node.id": "node1",
        "node.data_dir": folder,
        "node.bootstrap": True,
        "storage.use": "memory",
        "consensus.use": "solo",
        "log.sync": False,
        "transport.http.bind": f"127.0.0.1:{port}",
        "transport.http.management_bind": "",
    }
    return load_config(None, environ={}, options=options, registry=registry).config
