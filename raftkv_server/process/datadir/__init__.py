"""A node's data directory.

A process that only needs paths uses `Layout`. One that opens the data must hold the lock:

    with DataDirectory.open(config) as data:
        data.storage, data.identity.cluster_id, data.adopt_cluster_id(...), data.prepare_socket()
"""

from raftkv_core._util.files import write_file
from raftkv_server.process.datadir.directory import DataDirectory
from raftkv_server.process.datadir.identity import (
    FORMAT,
    DirectoryIdentity,
    Migration,
    identify,
    read_identity,
    read_migration,
)
from raftkv_server.process.datadir.layout import Layout
from raftkv_server.process.datadir.lock import LOCK_FD, DirectoryLock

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
