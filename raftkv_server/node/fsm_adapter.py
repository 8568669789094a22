"""Connects the consensus engine to the state machine, its commits and the waiting clients.

Applying an entry delivers its outcomes to the callers (`Proposer`), starts commits (`Committer`) and notifies the
parts of the node that it may concern (`on_applied`). After `fatal` nothing is applied any more, and so nothing is
acknowledged.

A wide transaction is applied in steps, between which the event loop runs, so that heartbeats stay on time. The
consensus engine does not notice: it sees that entry and later ones as applied. Until they really are, `room` (the
capacity for more entries) is zero.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from concurrent.futures import Executor
from contextlib import suppress
from functools import partial
from typing import Any, Final

from raftkv_core.errors import IdentityMismatch, RaftkvError
from raftkv_core.interfaces.consensus import Entry, Position, Role, Snapshot
from raftkv_core.interfaces.storage import ReadTransaction, Restore, Storage
from raftkv_server.fsm.keys.range_txn import Steps
from raftkv_server.fsm.size_limits import StorageTooSmall
from raftkv_server.fsm.snapshots.snapshot import SnapshotInstaller
from raftkv_server.fsm.state import StateMachine
from raftkv_server.fsm.storage.meta import EpochIdentity, Meta
from raftkv_server.node.plugin_errors import Fatal, PluginErrorReporter
from raftkv_server.node.reads.watch_registry import WatchRegistry
from raftkv_server.node.storage.committer import Committer
from raftkv_server.node.storage.incoming_snapshot_monitor import IncomingSnapshotMonitor
from raftkv_server.node.writes.proposer import Proposer

__all__ = ["BeginSnapshot", "StateMachineAdapter"]

LISTED_PER_STEP: Final = 2_000
"""How many changes of a long entry are listed for the watches in one event loop iteration."""

BeginSnapshot = Callable[[Callable[[], ReadTransaction]], Awaitable[Snapshot]]
"""Pins the read transaction that the given function opens. Raises StorageError."""


class StateMachineAdapter:
    """The state machine as the consensus engine sees it. Implements `raftkv_core.interfaces.consensus.Machine`."""

    def __init__(
        self,
        machine: StateMachine,
        storage: Storage,
        committer: Committer,
        proposer: Proposer,
        watched: WatchRegistry,
        *,
        begin_snapshot: BeginSnapshot,
        incoming: IncomingSnapshotMonitor,
        thread: Callable[[str], Executor],
        on_epoch: Callable[[bytes, bytes], None],
        on_role: Callable[[Role, int, str | None], None],
        fatal: Fatal,
        plugin_errors: PluginErrorReporter,
    ) -> None:
        """Create the adapter between the consensus engine and the state machine.

        `on_epoch(cluster_id, history_id)` must durably record the ids of the cluster and of its Raft log (epoch). It
        is called before any entry of that log is committed to storage. `thread(name)` must return an executor with
        one thread.
        """
        self._machine = machine
        self._storage = storage
        self._committer = committer
        self._proposer = proposer
        self._watched = watched
        self._begin_snapshot = begin_snapshot
        self._incoming = incoming
        self._thread = thread
        self._on_epoch = on_epoch
        self._on_role = on_role
        self._fatal = fatal
        self._plugin_errors = plugin_errors

        self._has_failed = False
        self.applied = machine.applied
        """The last entry that was applied or is in the backlog."""
        self._backlog: deque[Callable[[], None]] = deque()
        """Calls queued behind an entry that is applied in steps, starting with the call that delivered that entry."""
        self._backlog_task: asyncio.Task[None] | None = None
        """Works through the backlog."""
        self._storage_waiters = 0
        self._waiting_since = self._waited_s = 0.0
        self._paused_at_revision = 0
        """The revision up to which watchers have been notified."""
        self._history_id = machine.history_id
        self._restoring = asyncio.Lock()
        self._redo_after_restore: list[Callable[[], object]] | None = None
        """Changes made to the old store while a snapshot replaces it, to be repeated on the new one; otherwise
        None."""

        self.on_applied: list[Callable[[], None]] = []
        """Called after entries that may have changed more than keys, and once `committer.check_at_bytes` have been
        logged."""
        self._non_key_commands = self._digest_index = 0
        self.role: tuple[Role, int, str | None] = ("starting", 0, None)
        self.leader_changes = 0
        self._listed_changes: list[tuple[int, bytes]] = []
        """The changes above `_paused_at_revision`, once `_list_changes` has finished."""
        self.is_alone = False
        self.on_acknowledged: Callable[[int], None] = lambda _index: None
        """Called with the applied index before results are sent, while this node commits without peers; then once
        with 0.
        """
        proposer.applied((), machine.applied)
        proposer.set_history(machine.history_id)

    # ---------------------------------------------------------------- apply

    @property
    def durable(self) -> Position:
        return self._machine.durable

    @property
    def cluster_id(self) -> bytes:
        return self._machine.cluster_id

    @property
    def history_id(self) -> bytes:
        return self._machine.history_id

    @property
    def room(self) -> int:
        return self._committer.room if self._backlog_task is None else 0

    async def wait_for_room(self) -> None:
        await self._backlog_done()
        await self._wait_for_storage()

    @property
    def storage_wait_s(self) -> float:
        """Seconds for which applying has waited for storage since the start, including a current wait."""
        current_s = asyncio.get_running_loop().time() - self._waiting_since if self._storage_waiters else 0.0
        return self._waited_s + current_s

    async def _wait_for_storage(self) -> None:
        """Wait until the write buffer has capacity. Overlapping waits count once in `storage_wait_s`."""
        now = asyncio.get_running_loop().time
        if not self._storage_waiters:
            self._waiting_since = now()
        self._storage_waiters += 1
        try:
            await self._committer.wait_for_room()
        finally:
            self._storage_waiters -= 1
            if not self._storage_waiters:
                self._waited_s += now() - self._waiting_since

    def apply(self, prev_index: int, entries: Sequence[Entry]) -> None:
        if self._backlog_task is None:
            self._apply(prev_index, entries)
        elif entries and not self._has_failed:
            self._backlog.append(partial(self._apply, prev_index, entries))
            self.applied = max(self.applied, Position(entries[-1].index, entries[-1].term))

    def _apply(self, prev_index: int, entries: Sequence[Entry]) -> None:
        """Apply the committed Raft entries after `prev_index`, send their results, and schedule a storage commit.

        Applying changes only a buffer in memory. The committer writes that buffer to storage later. This method
        runs for every write, so its steps are not split into further calls.
        """
        if self._has_failed:
            return
        machine = self._machine
        committer = self._committer
        watched = self._watched
        revision_before = machine.state.revision
        try:
            results = machine.apply(prev_index, entries, may_pause=True)
            if self._redo_after_restore is not None:
                # A snapshot is replacing the store, and the new store will need these entries too.
                finished = [entry for entry in entries if entry.index <= machine.applied.index]
                self._redo_after_restore.append(partial(machine.apply, prev_index, finished))
            if machine.history_id != self._history_id:
                # The entries began a new Raft log, whose id must be on disk before storage commits them.
                self._record_epoch()
        except Exception as error:  # noqa: BLE001 - reported or raised again
            self._fail(error)
            return

        if self.is_alone:
            # Without peers, reads rely on this index, so it is published before any client sees its result.
            self.on_acknowledged(machine.applied.index)
        self._proposer.applied(results, machine.applied)
        is_long_entry_unfinished = machine.steps is not None
        if is_long_entry_unfinished:
            # The machine has paused in a large transaction, to let the event loop run. The rest is done afterwards.
            self._continue_in_background(prev_index, entries, revision_before)
            return

        self.applied = max(self.applied, machine.applied)
        if watched.ranges and machine.state.revision != revision_before:
            # Keys have changed, and some clients are watching.
            watched.changed(revision_before, machine.changed_since, machine.change)

        committer.applied(sum([len(entry.data) for entry in entries]))
        # The node's other parts need not hear of plain key writes. They are notified if another kind of command was
        # applied or a new data checksum was computed since their last notification, or if free space is due a check.
        if (
            machine.non_key_commands != self._non_key_commands
            or machine.digest_index != self._digest_index
            or committer.logged_bytes >= committer.check_at_bytes
        ):
            self._notify_listeners()

    def _fail(self, error: Exception) -> None:
        self._committer.halt(f"failed to apply a log entry: {error}")
        if not isinstance(error, (RaftkvError, OSError)) and not self._plugin_errors.is_involved_in(error):
            raise error
        self.fatal(self._plugin_errors.reason(error, "apply"), error)

    def advance(self, index: int, term: int) -> None:
        """Move the applied position without a command; behind the backlog, if there is one."""
        if self._has_failed:
            return
        if index > self.applied.index:
            self.applied = Position(index, term)
        if self._backlog_task is None:
            self._advance(index, term)
        else:
            self._backlog.append(partial(self._advance, index, term))

    def _advance(self, index: int, term: int) -> None:
        self._machine.advance(index, term)
        if self._redo_after_restore is not None:
            self._redo_after_restore.append(partial(self._machine.advance, index, term))
        self._proposer.applied((), self._machine.applied)
        self._committer.applied(0)

    # ---------------------------------------------------------------- entries that take long

    def _continue_in_background(self, prev_index: int, entries: Sequence[Entry], revision: int) -> None:
        """Continue an entry that takes long in a background task. `revision` is the revision before `entries`."""
        self._paused_at_revision = revision
        self._listed_changes = []
        self._backlog.appendleft(partial(self._apply, prev_index, entries))
        self.applied = max(self.applied, Position(entries[-1].index, entries[-1].term))
        if self._backlog_task is None:
            self._backlog_task = asyncio.get_running_loop().create_task(self._drain_backlog())

    async def _drain_backlog(self) -> None:
        """Apply a long Raft entry step by step, then the calls queued behind it. The event loop runs in between."""
        try:
            while self._backlog and not self._has_failed:
                is_long_entry_unfinished = self._machine.steps is not None
                if is_long_entry_unfinished:
                    self._apply_next_step()
                elif self._committer.room:
                    self._run_next_queued_call()
                else:
                    # The write buffer is full until a storage commit ends.
                    await self._wait_for_storage()
                await asyncio.sleep(0)
        except Exception as error:  # noqa: BLE001 - no caller awaits this task's result
            self._committer.halt(f"failed to apply a log entry: {error}")
            self.fatal(self._plugin_errors.reason(error, "apply"), error)
        finally:
            self._backlog_task = None

    def _run_next_queued_call(self) -> None:
        """Run the oldest call of the backlog. The entries that it holds are freed when this method returns."""
        queued_call = self._backlog.popleft()
        queued_call()

    def _apply_next_step(self) -> None:
        """Run one step of a long Raft entry. If that completes the entry, send its results and notify watches."""
        machine = self._machine
        result = machine.resume(self._list_changes)
        if result is None:
            return

        changes = self._listed_changes
        self._listed_changes = []
        if self.is_alone:
            # Without peers, reads rely on this index, so it is published before any client sees its result.
            self.on_acknowledged(machine.applied.index)
        self._proposer.applied((result,), machine.applied)
        if self._watched.ranges:
            self._notify_watches_after_pause(changes)
        self._committer.applied(0)

    def _notify_watches_after_pause(self, listed_changes: list[tuple[int, bytes]]) -> None:
        """Report a long entry's changes to the watches. `listed_changes` is empty unless they were listed earlier."""
        machine = self._machine
        if machine.revision != self._paused_at_revision:
            self._watched.changed(
                self._paused_at_revision, lambda after: listed_changes or machine.changed_since(after), machine.change
            )
        # A commit that watches requested for earlier changes could not begin during the pause.
        self._committer.commit_soon()

    def _list_changes(self) -> Steps[None]:
        """List a paused entry's changes for the watches. In one step, a large delete would delay heartbeats."""
        if not self._watched.ranges:
            return
        changes = []
        for change in self._machine.newest_changes(self._paused_at_revision):
            changes.append(change)
            if len(changes) % LISTED_PER_STEP == 0:
                yield
        self._listed_changes = changes[::-1]

    async def _backlog_done(self) -> None:
        while self._backlog_task is not None:
            await asyncio.wait([self._backlog_task])

    # ---------------------------------------------------------------- after entries

    def _notify_listeners(self) -> None:
        self._non_key_commands = self._machine.non_key_commands
        self._digest_index = self._machine.digest_index
        for listener in self.on_applied:
            listener()

    def _record_epoch(self) -> None:
        self._on_epoch(self._machine.cluster_id, self._machine.history_id)
        self._history_id = self._machine.history_id
        self._proposer.set_history(self._history_id)

    async def make_durable(self, index: int) -> None:
        await self._committer.make_durable(index)

    # ---------------------------------------------------------------- snapshots

    async def snapshot(self, begin: BeginSnapshot | None = None) -> Snapshot:
        """Open a consistent snapshot of the store for streaming.

        Without `begin`, it counts as a transfer to a member.

        Its position is at least the index applied at the time of the call.
        """
        label = self.applied
        await self._committer.make_durable(label.index)
        snapshot = await (begin or self._begin_snapshot)(self._storage.read)
        assert snapshot.label >= label
        return snapshot

    async def restore(self, chunks: AsyncIterator[bytes]) -> Position:
        """Install a snapshot. A snapshot at or below the applied index is read and checked, but not installed.

        The engine may continue applying entries meanwhile. Entries that arrive while the store is being switched are
        applied to the old store, which gives their outcomes, and again to the new one. Raises StorageFull if the disk
        has no space for the snapshot.
        """
        async with self._restoring:
            try:
                position = await self._restore(self._incoming.follow(chunks))
            except BaseException as error:
                self._incoming.end(error)
                raise
            self._incoming.end()
            return position

    async def restored(self) -> None:
        """Wait until no snapshot is being installed and no entry is in the backlog. After a cancelled `restore`,
        storage may still be busy."""
        async with self._restoring:
            await self._backlog_done()

    async def _restore(self, chunks: AsyncIterator[bytes]) -> Position:
        """Build a new store from the snapshot, and switch to it unless this node is already as far."""
        with self._thread("raftkv-restore") as thread:
            run = partial(asyncio.get_running_loop().run_in_executor, thread)
            with self._plugin_errors.as_storage_error("begin_restore"):
                restore = await run(self._storage.begin_restore)

            try:
                with self._plugin_errors.as_storage_error("restore"):
                    meta = await self._fill(run, restore, chunks)
                self._check_snapshot(meta)
            except BaseException as error:
                await run(restore.discard)
                # Another attempt would fail in the same way.
                if isinstance(error, StorageTooSmall):
                    self.fatal(str(error), error)
                raise

        if meta.state.position <= self.applied:
            restore.discard()
        else:
            await self._switch(meta, restore)

        position = self.applied
        await self._committer.make_durable(position.index)
        return position

    async def _fill(self, run: Callable[..., Awaitable[Any]], restore: Restore, chunks: AsyncIterator[bytes]) -> Meta:
        """Fill the new store `restore` from a snapshot's chunks, verify it, and return its metadata.

        `run` executes each step in a thread. Chunks are passed as they arrive, so the thread never waits for the
        event loop.
        """
        installer: SnapshotInstaller = await run(
            partial(SnapshotInstaller, restore, held_sizes=self._machine.held_sizes)
        )
        try:
            async for chunk in chunks:
                await run(installer.feed, chunk)
            meta: Meta = await run(installer.finish)
        finally:
            await run(installer.close)
        return meta

    def _check_snapshot(self, meta: Meta) -> None:
        """Raise IdentityMismatch if a snapshot is of another cluster or epoch than this node's data."""
        mine = self._machine.identity
        theirs = meta.identity
        for what, own_id, snapshot_id in (
            ("cluster", mine.cluster_id, theirs.cluster_id),
            ("epoch", mine.history_id, theirs.history_id),
        ):
            if own_id and own_id != snapshot_id:
                raise IdentityMismatch(
                    f"the snapshot belongs to {what} {snapshot_id.hex()}, but this node's data to {own_id.hex()}; "
                    "to join the sender's cluster, move this node's data directory aside, and keep it, because it "
                    "may be the only copy of its data"
                )

    async def _switch(self, meta: Meta, restore: Restore) -> None:
        """Replace the store with the one filled from a snapshot.

        The order of the steps makes this crash-safe. First the log records the snapshot's log id (epoch), then the
        new store is activated, and then the engine resets the log. At startup, a node accepts a store that is ahead
        of its log if both have the same epoch.
        """
        # Until the switch, `_redo_after_restore` collects the changes to the old store that the new one needs too.
        self._redo_after_restore = [
            partial(self._machine.set_engine_state, *each) for each in self._machine.engine_pending
        ]
        try:
            await self._committer.pause()
            try:
                await self._activate(meta.identity, restore)
                for step in self._redo_after_restore:
                    step()
                self.applied = max(self.applied, self._machine.applied)
            except BaseException as error:
                # The buffered changes may not belong to the store that is active now, so they must never be
                # committed.
                self._committer.halt(f"a snapshot could not replace the store: {error!r}")
                raise
            finally:
                self._committer.resume(reloaded=True)
        except Exception as error:
            self.fatal(f"a snapshot could not be installed: {self._plugin_errors.reason(error, 'activate')}", error)
            raise
        finally:
            self._redo_after_restore = None

        self._proposer.restored(self._machine.applied)
        self._proposer.set_history(self._history_id)
        self._notify_listeners()

    async def _activate(self, identity: EpochIdentity, restore: Restore) -> None:
        """Record the snapshot's epoch, make its store the current one, and reload the state machine."""
        if identity.history_id != self._history_id:
            self._on_epoch(identity.cluster_id, identity.history_id)
            self._history_id = identity.history_id

        activating = asyncio.get_running_loop().run_in_executor(None, restore.activate)
        try:
            await asyncio.shield(activating)
        except asyncio.CancelledError:
            # The node is stopping, but must not close storage before the activation ends.
            while not activating.done():
                with suppress(asyncio.CancelledError):
                    await asyncio.wait([activating])
            raise

        self._machine.reload()

    # ---------------------------------------------------------------- the engine's own state

    @property
    def engine_state(self) -> bytes:
        return self._machine.engine_state

    def set_engine_state(self, state: bytes, at: Position) -> None:
        self._machine.set_engine_state(state, at)
        if self._redo_after_restore is not None:
            self._redo_after_restore.append(partial(self._machine.set_engine_state, state, at))

    def on_role(self, role: Role, term: int, leader: str | None) -> None:
        """Record a change of this node's Raft role, term or known leader, and notify the proposer and the node."""
        if self.role == (role, term, leader):
            return
        _old_role, old_term, old_leader = self.role
        self.role = (role, term, leader)

        has_new_leader = leader is not None and leader != old_leader
        if has_new_leader:
            self.leader_changes += 1
        if role != "leader":
            # Only a leader can commit entries without peers.
            self.on_alone(alone=False)
        if term != old_term:
            self._proposer.on_term_changed()
        self._on_role(role, term, leader)

    def on_alone(self, alone: bool) -> None:
        self.is_alone = alone
        self.on_acknowledged(self.applied.index if alone else 0)

    def fatal(self, reason: str, error: BaseException | None = None) -> None:
        if not self._has_failed:
            self._has_failed = True
            self._fatal(reason, error)
