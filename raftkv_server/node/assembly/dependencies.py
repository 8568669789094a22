"""A node's injectable dependencies: the real clock, network, disk and threads, or simulated versions."""

from __future__ import annotations

import asyncio
import os
import random
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from raftkv_core._util.files import free_bytes, used_bytes
from raftkv_core.config import Config
from raftkv_core.interfaces.consensus import (
    Clock,
    Network,
    Notes,
    Snapshot,
)
from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_core.registry import Registry
from raftkv_server.auth.write_checks import MakeChecks, NoChecks
from raftkv_server.node.engine_dependencies import SystemClock, SystemNetwork, one_thread
from raftkv_server.node.storage.consensus_metadata import ConsensusMetadataFile
from raftkv_server.node.storage.snapshot_sender import SenderLimits, SnapshotSender
from raftkv_server.process.datadir import DataDirectory
from raftkv_server.wal import Disk, RealDisk, SyncExecutor, ThreadExecutor

__all__ = ["NodeEnvironment"]

LOG_RESERVE_BYTES: Final = 16 << 20

SpoolSnapshot = Callable[[Callable[[], ReadTransaction], SenderLimits], Awaitable[Snapshot]]
"""The signature of `SnapshotSender.begin`."""


@dataclass(frozen=True)
class NodeEnvironment:
    """A node's configuration and system dependencies. The defaults are real; a simulation injects its own."""

    config: Config
    registry: Registry
    data: DataDirectory
    logger: Any
    clock: Clock = field(default_factory=SystemClock)
    now_s: Callable[[], float] = time.time
    """Seconds since 1970, for the times of changes."""
    network: Network = field(default_factory=SystemNetwork)
    random: random.Random = field(default_factory=random.SystemRandom)
    """Given to the engine, for election timeouts and the like."""
    log_disk: Disk = field(default_factory=RealDisk)
    random_bytes: Callable[[int], bytes] = os.urandom
    """Source of random ids."""
    thread: Callable[[str], Executor] = one_thread
    """Makes a named executor with one thread, for blocking work."""
    log_executor: Callable[[], SyncExecutor] = field(
        default_factory=lambda: lambda: ThreadExecutor(asyncio.get_running_loop())
    )
    log_reserve_bytes: int = LOG_RESERVE_BYTES
    is_embedded: bool = False
    """Whether the node is embedded in another program.

    It then changes nothing in its process, starts no other, and has no node socket; its log starts small, and grows
    with the data directory.
    """
    make_checks: MakeChecks = NoChecks
    """The write checks of the node's own store. Only an embedded node needs them, as it has no workers."""
    notes: Callable[[Path], Notes] = ConsensusMetadataFile
    begin_snapshot: SpoolSnapshot = SnapshotSender.begin
    free_bytes: Callable[[Path], int] = free_bytes
    used_bytes: Callable[[Path], int] = used_bytes
