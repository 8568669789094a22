"""Plants bugs in a node's processes, to show that the rig catches them.

Python runs this file at startup if its folder is in PYTHONPATH. PLANTED names the bug. The code under test knows
nothing about it. With LOOP_TURNS_FILE, the processes also measure their event loops (loop_probe.py).
"""

import os
import signal
import time
from functools import partial
from pathlib import Path
from typing import Any


def local_reads() -> None:
    """A linearizable read skips the leader and the wait, and is served from local storage."""
    from raftkv_server.node.reads.barrier import ReadBarrier

    begin = ReadBarrier.__init__

    async def nobody(_level: Any, _timeout_s: float) -> int:
        return 0

    def planted(self: ReadBarrier, _read_index: Any, visible: Any) -> None:
        begin(self, nobody, visible)

    ReadBarrier.__init__ = planted  # type: ignore[method-assign, assignment]


def no_sync() -> None:
    """The log reports entries as durable without syncing them. It still syncs the creation of a segment.

    The sidecar has its own log: see no_sync.go. Storage skips its syncs too, or a power loss would lose only the last
    few writes, and sometimes none. Members keep no marks, or they would refuse to go on after the loss.
    """
    import lmdb

    from raftkv_server.wal import disk

    write = disk._RealFile.write

    def planted(self: Any, offset: int, data: Any, *, sync: bool) -> None:
        write(self, offset, data, sync=sync and offset == 0)

    disk._RealFile.write = planted  # type: ignore[method-assign]
    lmdb.open = partial(lmdb.open, sync=False)
    same_disk()


def same_disk() -> None:
    """The engine is not told which data directory it has. So a wiped one passes for the old member, and nobody keeps
    marks of what a directory has synced."""
    from raftkv_server.node.assembly import consensus

    identity = consensus.Identity
    consensus.Identity = lambda **fields: identity(**{**fields, "directory_id": ""})


def half_an_entry() -> None:
    """Each node dies once with a commit half written: storage has the new position, but only every second row."""
    from raftkv_server.fsm.state import StateMachine

    write = StateMachine.write_commit
    commits = 0

    def planted(self: StateMachine, layer: Any, *, sync: bool) -> None:
        nonlocal commits
        commits += 1
        rows, once = layer.tables["kv"], Path(os.environ["RAFTKV_RESOLVED"]).with_name("halved")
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
    """Storage syncs nothing, but its data counts as durable, so the log is trimmed too far."""
    import lmdb

    from raftkv_server.fsm.state import StateMachine
    from raftkv_server.node.storage import log_trimmer

    write, end = StateMachine.write_commit, StateMachine.end_commit

    def unsynced(self: StateMachine, layer: Any, *, sync: bool) -> None:
        write(self, layer, sync=False)

    def planted(self: StateMachine, layer: Any, *, synced: bool) -> None:
        end(self, layer, synced=True)

    lmdb.open = partial(lmdb.open, sync=False)
    StateMachine.write_commit = unsynced  # type: ignore[method-assign]
    StateMachine.end_commit = planted  # type: ignore[method-assign]
    log_trimmer.TRIM_EVERY_ENTRIES = 1  # type: ignore[misc]
    log_trimmer.LogTrimmer._droppable = lambda _self, durable_index, _log: durable_index  # type: ignore[method-assign]


def rights_for_ever() -> None:
    """A worker never looks a caller up again."""
    from raftkv_server.auth import LimitedStore
    from raftkv_server.auth.caller_permissions import Validity

    refresh_caller = LimitedStore.refresh_caller

    def planted(self: LimitedStore) -> None:
        refresh_caller(self)
        self.trust = Validity(1e18)

    LimitedStore.refresh_caller = planted  # type: ignore[method-assign]


def careless_etcd() -> None:
    """etcd's transport gives a read of one key the answer of the read before, and begins a resumed watch one revision
    late. A serializable read would not do: under watches it is seldom stale."""
    from raftkv_transport_etcd.services.ranges import Ranges
    from raftkv_transport_etcd.services.watches import _WatchStream

    read, create = Ranges.range, _WatchStream._create
    answers: dict[bytes, Any] = {}

    async def stale(self: Ranges, store: Any, request: Any) -> Any:
        answer = await read(self, store, request)
        if not (request.range_end or request.revision):
            answer, answers[request.key] = answers.get(request.key, answer), answer
        return answer

    async def late(self: _WatchStream, request: Any) -> None:
        request.start_revision += request.start_revision > 2
        await create(self, request)

    Ranges.range = stale  # type: ignore[method-assign]
    _WatchStream._create = late  # type: ignore[method-assign]


def stalled_loops() -> None:
    """The loops of the node and of etcd's worker compute for half a second, when they first take a write."""
    from raftkv_transport_etcd.services.kv_writes import Keys

    from raftkv_server.node.writes.admission import Admission

    def stall_once(owner: type, name: str) -> None:
        method = getattr(owner, name)

        def stalling(*arguments: Any, **options: Any) -> Any:
            nonlocal seconds
            until, seconds = time.thread_time() + seconds, 0.0
            while time.thread_time() < until:
                pass
            return method(*arguments, **options)

        seconds = 0.5
        setattr(owner, name, stalling)

    stall_once(Keys, "txn")
    stall_once(Admission, "propose")


SOME_COMMITS = 20
BUGS = (
    local_reads,
    no_sync,
    same_disk,
    half_an_entry,
    trimmed_too_far,
    rights_for_ever,
    careless_etcd,
    stalled_loops,
)
if planted := os.environ.get("PLANTED"):
    next(bug for bug in BUGS if bug.__name__ == planted)()
if turns_file := os.environ.get("LOOP_TURNS_FILE"):
    import loop_probe

    loop_probe.install(Path(turns_file))
