"""Bugs planted in the processes of a node, to see that they are caught. Python runs this file at its start where
its folder is in PYTHONPATH; what is planted stands in PLANTED. Nothing of it is known to what is tested.
"""

import os
import signal
from pathlib import Path
from typing import Any


def local_reads() -> None:
    """A linearizable read asks nobody and waits for nothing: it is served from what storage shows here now."""
    from raftkv_core.node.barrier import ReadBarrier

    begin = ReadBarrier.__init__

    async def nobody(_level: Any, _timeout_s: float) -> int:
        return 0

    def planted(self: ReadBarrier, _read_index: Any, visible: Any) -> None:
        begin(self, nobody, visible)

    ReadBarrier.__init__ = planted  # type: ignore[method-assign, assignment]


def no_sync() -> None:
    """The log says that entries are durable as soon as they are written. What makes a segment is synced as ever.
    (A sidecar has a log of its own: no_sync.go.) Storage syncs no commit: with it, a power loss would cost no more
    than the last few writes, and at times none."""
    from raftkv_storage_lmdb import store

    from raftkv_core.log import disk

    write = disk._RealFile.write
    open_environment = store.open_environment

    def planted(self: Any, offset: int, data: Any, *, sync: bool) -> None:
        write(self, offset, data, sync=sync and offset == 0)

    def opened(folder: Any, settings: Any, *, readonly: bool = False, sync: bool = True) -> Any:
        return open_environment(folder, settings, readonly=readonly, sync=False)

    disk._RealFile.write = planted  # type: ignore[method-assign]
    store.open_environment = opened


def same_disk() -> None:
    """A data directory is known by its node's name: one that was wiped is taken for the member that it was."""
    from raftkv_core.directories import datadir

    identify = datadir._identify

    def planted(layout: Any, config: Any) -> Any:
        found = identify(layout, config)
        found.directory_id = config.node.id.encode().hex().zfill(32)
        return found

    datadir._identify = planted


def half_an_entry() -> None:
    """Each node dies once with a commit half written: storage has the position of entries, and every second row."""
    from raftkv_core.machine.state import StateMachine

    write = StateMachine.write_commit
    once = Path(os.environ["RAFTKV_RESOLVED"]).with_name("halved")
    commits = 0

    def planted(self: StateMachine, layer: Any, *, sync: bool) -> None:
        nonlocal commits
        commits += 1
        rows = layer.tables["kv"]
        if commits < SOME_COMMITS or len(rows) < 2 or once.exists():
            write(self, layer, sync=sync)
            return
        for key in sorted(rows)[::2]:
            del rows[key]
        write(self, layer, sync=True)
        once.touch()
        os.kill(os.getpid(), signal.SIGKILL)

    StateMachine.write_commit = planted  # type: ignore[method-assign]


def trimmed_too_far() -> None:
    """Storage syncs nothing, and what it shows is taken for durable: the log lets it go."""
    from raftkv_storage_lmdb import store

    from raftkv_core.machine.state import StateMachine
    from raftkv_core.node import assembly

    open_environment = store.open_environment
    write, end = StateMachine.write_commit, StateMachine.end_commit

    def opened(folder: Any, settings: Any, *, readonly: bool = False, sync: bool = True) -> Any:
        return open_environment(folder, settings, readonly=readonly, sync=False)

    def unsynced(self: StateMachine, layer: Any, *, sync: bool) -> None:
        write(self, layer, sync=False)

    def planted(self: StateMachine, layer: Any, *, synced: bool) -> None:
        end(self, layer, synced=True)

    store.open_environment = opened
    StateMachine.write_commit = unsynced  # type: ignore[method-assign]
    StateMachine.end_commit = planted  # type: ignore[method-assign]
    assembly.TRIM_EVERY_ENTRIES = 1  # type: ignore[misc]
    assembly.Assembly._droppable = lambda _self, durable_index: durable_index  # type: ignore[method-assign]


def rights_for_ever() -> None:
    """A worker never looks a caller up again."""
    from raftkv_core.rights import LimitedStore
    from raftkv_core.rights.callers import Trust

    look_up = LimitedStore.look_up

    def planted(self: LimitedStore) -> None:
        look_up(self)
        self.trust = Trust(1e18)

    LimitedStore.look_up = planted  # type: ignore[method-assign]


def careless_etcd() -> None:
    """etcd's transport serves every range as a serializable one, and begins a resumed watch one revision late."""
    from raftkv_transport_etcd.services.keys import Keys
    from raftkv_transport_etcd.services.watches import _Stream

    read, create = Keys.range, _Stream._create

    async def stale(self: Keys, store: Any, request: Any) -> Any:
        request.serializable = True
        return await read(self, store, request)

    async def late(self: _Stream, request: Any) -> None:
        request.start_revision += request.start_revision > 2
        await create(self, request)

    Keys.range = stale  # type: ignore[method-assign]
    _Stream._create = late  # type: ignore[method-assign]


SOME_COMMITS = 20
BUGS = (local_reads, no_sync, same_disk, half_an_entry, trimmed_too_far, rights_for_ever, careless_etcd)
if planted := os.environ.get("PLANTED"):
    next(bug for bug in BUGS if bug.__name__ == planted)()
