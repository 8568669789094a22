"""Gives a transport's worker process its store, configuration and logging, and links it to the supervisor.

    store = await connect()                     # RAFTKV_RESOLVED is the path of the node's resolved configuration
    outcome = await store.propose(put(b"a", b"1"))
    record, info = await store.get(b"a")

If the storage has `shared_readers`, this process reads storage itself, and asks the node only for the barrier that
makes a read fresh; concurrent reads share one. Otherwise reads go over the node socket, like commands. While the node
is down, requests raise Unavailable and stale reads continue; the store reconnects by itself.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

from raftkv_core.commands import check_key
from raftkv_core.commands.row_encoding import decode_record
from raftkv_core.config import Config
from raftkv_core.errors import Overloaded, StorageDamaged, StorageError, Unavailable, node_stopping
from raftkv_core.interfaces.consensus import Level, Member, MemberStatus, Snapshot
from raftkv_core.interfaces.storage import ReadTransaction, StorageReader
from raftkv_core.interfaces.transport import (
    ChangesPage,
    Lease,
    NamesNews,
    Range,
    ReadInfo,
    Record,
    Standing,
    Store,
    Usage,
)
from raftkv_core.registry import Registry
from raftkv_core.values import Finding, History, Outcome, Quota
from raftkv_server._util.failure_streaks import FailureStreaks
from raftkv_server._util.gc_tuning import tune_gc
from raftkv_server._util.resolved_config import node_registry, resolved_config
from raftkv_server._util.threads import switch_threads_often
from raftkv_server.auth import Administration
from raftkv_server.auth.write_checks import Checks, MakeChecks, NoChecks, Propose
from raftkv_server.frontend.write_checks import selected_checks
from raftkv_server.fsm.storage.checksums import CheckedReader
from raftkv_server.ipc import calls
from raftkv_server.ipc.client import NodeClient
from raftkv_server.ipc.messages import PROTOCOL
from raftkv_server.process.children import PARENT_PID, die_with_parent, follow_supervisor, notify_ready, wait_for_node
from raftkv_server.process.datadir import Layout
from raftkv_server.process.error_forwarding import report
from raftkv_server.process.heartbeat import beat, liveness_failure, send_heartbeats, shared_memory, start_heartbeat
from raftkv_server.process.structured_logging import configure_logging, keep_logging
from raftkv_server.process.writable_temp_dirs import temporary_places
from raftkv_server.rates.messages import Use, Waiver
from raftkv_server.reads.leader_loss import Monitor
from raftkv_server.reads.scheduler import ReadScheduler, copy_error
from raftkv_server.reads.store import ReadingStore

__all__ = [
    "administration",
    "beat",
    "configure_logging",
    "connect",
    "die_with_parent",
    "follow_supervisor",
    "keep_logging",
    "liveness_failure",
    "local_store",
    "node_registry",
    "notify_ready",
    "resolved_config",
    "start_heartbeat",
    "temporary_places",
    "tune_gc",
    "wait_for_node",
]

CONNECT_WAIT_S: Final = 1.0
USERS_TIMEOUT_S: Final = 5.0
"""Timeout for the long poll of the user list, to which the node responds within a second."""
STATUSES_TIMEOUT_S: Final = 10.0
"""Timeout for fetching all members' statuses; the node waits two seconds for them."""
_PENDING_MIN: Final = 1_000

ResultT = TypeVar("ResultT")


async def connect(resolved_path: Path | str | None = None) -> Store:
    """Return a store that connects to its node, and reconnects after each restart of the node.

    Returns once connected, or after a second without a connection. Raises ConfigError or PluginError if the resolved
    configuration is unusable. A process that the supervisor started exits with the supervisor from now on. While the
    store is open, the supervisor kills the process if this event loop hangs.
    """
    if os.environ.get(PARENT_PID) == str(os.getppid()):
        follow_supervisor()
    switch_threads_often()
    config = resolved_config(resolved_path)
    registry = node_registry(config.disabled)
    store = _open(config, registry)
    await store.start()
    store.start_heartbeat_task()
    return store


@asynccontextmanager
async def local_store(config: Config) -> AsyncIterator[Store]:
    """Connect to the local node through its Unix socket.

    Only the node's own OS account can open it, so this needs no token. Requests raise Unavailable if the node is not
    running.
    """
    make_checks: MakeChecks = NoChecks
    if "write_check" in config.extensions:
        registry = Registry.discover(config.disabled)
        registry.add_files(config.plugin_files)
        make_checks = selected_checks(config, registry)

    store = SocketStore(config, Layout(config.node.data_dir), make_checks)
    await store.start()
    try:
        yield store
    finally:
        await store.close()


@asynccontextmanager
async def administration(config: Config) -> AsyncIterator[Administration]:
    """Manage users through `local_store`."""
    async with local_store(config) as store:
        yield Administration(store)


def _open(config: Config, registry: Registry) -> SharedStore | SocketStore:
    """Return a store that reads storage itself if the engine allows that, and otherwise through the node."""
    layout = Layout(config.node.data_dir)
    make_checks = selected_checks(config, registry)
    plugin = registry.storage(config.storage.name)
    settings = registry.settings(plugin, config.storage.settings)
    if "shared_readers" not in plugin.capabilities(settings):
        return SocketStore(config, layout, make_checks)

    engine = registry.load(plugin)
    return SharedStore(
        config,
        layout,
        lambda: CheckedReader(
            engine.open_reader(layout.storage, settings), _report_damage, layout.read_unreadable_tables()
        ),
        make_checks,
    )


def _report_damage(error: StorageDamaged) -> None:
    report("bad_reads", f"a read found corrupt data: {error}")


class SharedReader:
    """This process's reader of the node's storage, which opens on demand."""

    def __init__(self, open_reader: Callable[[], StorageReader]) -> None:
        self._open_reader = open_reader
        self._open: _RefCountedReader | None = None

    def read(self) -> ReadTransaction:
        return (self._open or self._current()).reader.read()

    @contextmanager
    def hold(self) -> Iterator[Callable[[], ReadTransaction]]:
        held = self._current()
        held.users += 1
        try:
            yield held.reader.read
        finally:
            held.users -= 1
            if held is not self._open and not held.users:
                held.reader.close()

    def reopen(self) -> None:
        """Close the reader, so that the next read reopens it. Does nothing while a thread uses it; the caller then
        retries."""
        if self._open is not None and not self._open.users:
            self.close()

    def close(self) -> None:
        """Close the reader until the next read. If a thread still uses it, that thread closes it."""
        retired = self._open
        self._open = None
        if retired is not None and not retired.users:
            retired.reader.close()

    def _current(self) -> _RefCountedReader:
        if self._open is None:
            try:
                self._open = _RefCountedReader(self._open_reader())
            except StorageError as error:
                raise Unavailable(f"the store cannot be read yet: {error}", code="storage_away") from error
        return self._open


class _RefCountedReader:
    """An open reader, with the number of threads that use it."""

    __slots__ = ("reader", "users")

    def __init__(self, reader: StorageReader) -> None:
        self.reader = reader
        self.users = 0


class WorkerStore:
    """Base of a worker's stores: the operations that are always forwarded to the node process."""

    checks: Checks
    """The write checks.

    A subclass creates them last, because they receive the whole store, and then uses their `propose`.
    """

    def __init__(self, config: Config, layout: Layout) -> None:
        self._client = NodeClient(
            layout.node_socket,
            config.node.id,
            pending_max=_pending_max(config),
            timeout_s=config.limits.request_timeout_s,
            protocol=PROTOCOL,
        )
        self._timeout_s = config.limits.request_timeout_s
        self.propose: Propose = self._client.propose
        self.failure_streaks = FailureStreaks(shared_memory())
        self._heartbeat_task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        await self._client.start(CONNECT_WAIT_S)

    def start_heartbeat_task(self) -> None:
        self._heartbeat_task = asyncio.create_task(
            send_heartbeats(self._client.set_node_silent, self._client.set_node_stuck)
        )

    async def recall(self, command: bytes) -> Outcome | None:
        return await self._call(calls.RecallCall(command))

    async def raise_floor(self, revision: int) -> int:
        floor = self._client.index_reader.floor()
        if floor is None or floor < revision:
            return await self._call(calls.RaiseFloorCall(revision))
        return floor

    def standing(self) -> Standing:
        return self._client.standing

    def leader_monitor(self) -> Monitor:
        return self._client.leader_monitor

    async def advertise(self, transport: str, urls: Sequence[str]) -> None:
        await self._call(calls.AdvertiseCall(transport, list(urls)))

    async def client_urls(self, transport: str) -> Mapping[str, Sequence[str]]:
        return await self._call(calls.ClientUrlsCall(transport))

    async def revision_at(self, time_ms: int, *, strict: bool = False, timeout_s: float | None = None) -> int:
        return await self._call(calls.RevisionAtCall(time_ms, strict), timeout_s)

    async def history_room(self, revision: int, *, timeout_s: float | None = None) -> tuple[int, int]:
        return await self._call(calls.HistoryRoomCall(revision), timeout_s)

    async def backup(self) -> Snapshot:
        return await self._client.backup()

    async def tell_figures(self, transport: str, figures: Mapping[str, float]) -> None:
        await self._call(calls.TellFiguresCall(transport, dict(figures)))

    async def tell_findings(self, source: str, findings: Sequence[Finding]) -> None:
        await self._call(calls.TellFindingsCall(source, list(findings)))

    async def tell_use(self, worker: int, uses: list[Use]) -> None:
        await self._call(calls.TellUseCall(worker, uses))

    async def draw(self, name: str, kind: str, rate: int, owed: int) -> tuple[int, float]:
        return await self._call(calls.DrawCall(name, kind, rate, owed))

    async def count_watches(self, worker: int, name: str, watches: int) -> int:
        return await self._call(calls.CountWatchesCall(worker, name, watches))

    async def waive(self, command: bytes) -> Waiver:
        return await self._call(calls.WaiveCall(command))

    async def names(self, known: int = -1, *, follower: int = 0) -> NamesNews:
        return await self._call(calls.NamesCall(known, follower), USERS_TIMEOUT_S)

    def applied_user_changes(self) -> int:
        """Return the version of the user list that the node reported in its last frame."""
        return self._client.user_changes

    async def names_unconfirmed(self, number: int, *, timeout_s: float) -> list[str]:
        return await self._call(calls.NamesUnconfirmedCall(number), timeout_s)

    async def audit(self, event: Mapping[str, Any]) -> None:
        await self._call(calls.AuditCall(dict(event)))

    async def status(self) -> dict[str, Any]:
        return await self._call(calls.StatusCall())

    async def statuses(self) -> dict[str, dict[str, Any]]:
        return await self._call(calls.StatusesCall(), STATUSES_TIMEOUT_S)

    async def scrub(self) -> None:
        await self._call(calls.ScrubCall(), STATUSES_TIMEOUT_S)

    async def members(self) -> Sequence[MemberStatus]:
        return await self._call(calls.MembersCall())

    async def add_member(self, member: Member, *, timeout_s: float | None = None) -> None:
        await self._call(calls.AddMemberCall(member.node_id, member.address, member.is_observer), timeout_s)

    async def remove_member(self, node_id: str, *, timeout_s: float | None = None) -> None:
        await self._call(calls.RemoveMemberCall(node_id), timeout_s)

    async def transfer_leadership(self, node_id: str | None, *, timeout_s: float | None = None) -> None:
        await self._call(calls.TransferLeadershipCall(node_id), timeout_s)

    async def close(self) -> None:
        await self.checks.close()
        self._client.notifier.fail(node_stopping())
        self._client.feed.fail(node_stopping())
        self._client.feed.close()
        await self._client.close()
        if self._heartbeat_task is not None:
            self._heartbeat_task.cancel()
            await asyncio.wait([self._heartbeat_task])

    async def _call(self, call: calls.MethodCall[ResultT], timeout_s: float | None = None) -> ResultT:
        return await self._client.call(call, self._timeout_s if timeout_s is None else timeout_s)


class SharedStore(ReadingStore, WorkerStore):
    """A `Store` that reads storage in this process."""

    def __init__(
        self, config: Config, layout: Layout, open_reader: Callable[[], StorageReader], make_checks: MakeChecks
    ) -> None:
        WorkerStore.__init__(self, config, layout)
        self._reader = SharedReader(open_reader)
        self._client.on_store_replaced = self._close_reader
        ReadingStore.__init__(
            self,
            ReadScheduler(
                self._reader,
                self._client.barrier,
                self._client.notifier,
                self._client.index_reader.index,
                floor=self._client.index_reader.floor,
                request_floor=partial(self.raise_floor, 0),
                is_unchanged=self._client.index_reader.is_unchanged,
                overlay_barrier=self._client.barrier,
            ),
            self._client.feed,
            self.failure_streaks.reads,
            node_id=config.node.id,
            timeout_s=config.limits.request_timeout_s,
        )
        self.checks = make_checks(self, self.propose)
        self.propose = self.checks.propose

    def _close_reader(self) -> None:
        """Close the reader of a store that the node has replaced."""
        self._reading.close_view()
        self._reader.close()
        self.forget_store()

    async def close(self) -> None:
        await WorkerStore.close(self)
        await self._reading.close()
        self._reader.close()


class SocketStore(WorkerStore):
    """A `Store` that forwards each read to the node process."""

    def __init__(self, config: Config, layout: Layout, make_checks: MakeChecks) -> None:
        super().__init__(config, layout)
        self._client.feed.changes = self.changes
        self.progress = self._client.feed.progress
        self.quiet_until = self._client.feed.quiet_until
        self._gets = _GetBatcher(self._get_rows, _pending_max(config))
        self.checks = make_checks(self, self.propose)
        self.propose = self.checks.propose

    async def _get_rows(
        self, keys: list[bytes], level: Level, timeout_s: float
    ) -> tuple[ReadInfo, list[bytes | None]]:
        return await self._call(calls.GetRowsCall(keys, level), timeout_s)

    async def get_many(
        self, keys: Sequence[bytes], *, level: Level = "linearizable", timeout_s: float | None = None
    ) -> tuple[list[Record | None], ReadInfo]:
        return await self._call(calls.GetManyCall(list(keys), level), timeout_s)

    async def get(
        self,
        key: bytes,
        *,
        level: Level = "linearizable",
        revision: int | None = None,
        min_revision: int | None = None,
        max_lag_s: float | None = None,
        timeout_s: float | None = None,
    ) -> tuple[Record | None, ReadInfo]:
        check_key(key)
        if revision is None and min_revision is None and max_lag_s is None:
            wait_s = self._timeout_s if timeout_s is None else timeout_s
            return await self._gets.get(key, level, wait_s)
        return await self._call(calls.GetCall(key, level, revision, min_revision, max_lag_s), timeout_s)

    async def range(
        self,
        start: bytes,
        end: bytes | None,
        *,
        level: Level = "linearizable",
        revision: int | None = None,
        min_revision: int | None = None,
        max_lag_s: float | None = None,
        limit: int = 100,
        keys_only: bool = False,
        count: bool = False,
        reverse: bool = False,
        bytes_max: int | None = None,
        columns: bool = False,  # noqa: ARG002 - the node sends rows
        timeout_s: float | None = None,
    ) -> Range:
        call = calls.RangeCall(
            start, end, level, revision, min_revision, max_lag_s, limit, keys_only, count, reverse, bytes_max
        )
        return await self._call(call, timeout_s)

    async def history(
        self, key: bytes, *, before: int | None = None, limit: int = 100, timeout_s: float | None = None
    ) -> History:
        return await self._call(calls.HistoryCall(key, before, limit), timeout_s)

    async def quotas(self, *, level: Level = "linearizable", timeout_s: float | None = None) -> list[Quota]:
        return await self._call(calls.QuotasCall(level), timeout_s)

    async def usage(self, prefix: bytes, *, after: bytes | None = None, timeout_s: float | None = None) -> Usage:
        return await self._call(calls.UsageCall(prefix, after), timeout_s)

    async def increment_page(self, request: bytes, *, timeout_s: float | None = None) -> bytes:
        return await self._call(calls.IncrementPageCall(request), timeout_s)

    async def query(self, command: bytes, *, timeout_s: float | None = None) -> Outcome:
        return await self._call(calls.QueryCall(command), timeout_s)

    async def lease(
        self, lease: int, *, level: Level = "linearizable", timeout_s: float | None = None, owner: str | None = None
    ) -> tuple[Lease | None, ReadInfo]:
        return await self._call(calls.LeaseCall(lease, level, owner), timeout_s)

    async def leases(
        self,
        first: int = 1,
        *,
        limit: int = 100,
        level: Level = "linearizable",
        timeout_s: float | None = None,
        owner: str | None = None,
    ) -> tuple[list[Lease], ReadInfo]:
        return await self._call(calls.LeasesCall(first, limit, level, owner), timeout_s)

    async def changes(
        self,
        after: int,
        *,
        start: bytes = b"",
        end: bytes | None = None,
        limit: int = 1_000,
        from_compacted: bool = False,
        is_early: bool = False,  # noqa: ARG002 - the node waits anyway
    ) -> ChangesPage:
        return await self._call(calls.ChangesCall(after, start, end, limit, from_compacted))

    def watch(
        self,
        after: int,
        *,
        start: bytes = b"",
        end: bytes | None = None,
        is_patient: bool = True,
        heartbeat_s: float = 15.0,
        is_early: bool = False,  # noqa: ARG002 - applies to all watches
    ) -> AsyncIterator[ChangesPage]:
        return self._client.feed.follow(after, start, end, is_patient=is_patient, heartbeat_s=heartbeat_s)


_PendingGet = tuple[bytes, asyncio.Future[tuple[Record | None, ReadInfo]]]


def _pending_max(config: Config) -> int:
    """Return how many commands, and how many reads, a worker lets wait for the node.

    The node itself enforces `queue_commands`. A low value must not refuse reads, or the worker's own requests.
    """
    return max(config.limits.queue_commands, _PENDING_MIN)


class _GetBatcher:
    """Batches reads of single keys.

    Reads of the same level in one event loop iteration share one request, which costs the node a tenth of separate
    calls.
    """

    def __init__(
        self,
        get_rows: Callable[[list[bytes], Level, float], Awaitable[tuple[ReadInfo, list[bytes | None]]]],
        waiting_max: int,
    ) -> None:
        self._waiting = 0
        self._waiting_max = waiting_max
        self._loop = asyncio.get_running_loop()
        self._get_rows = get_rows
        self._batches: dict[tuple[Level, float], list[_PendingGet]] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    def get(self, key: bytes, level: Level, timeout_s: float) -> asyncio.Future[tuple[Record | None, ReadInfo]]:
        """Read a key. Raises the node's error, Unavailable, or Overloaded at once."""
        if self._waiting >= self._waiting_max:
            raise Overloaded(f"this worker already has {self._waiting_max} reads waiting; retry later")
        self._waiting += 1
        kind = level, timeout_s
        batch = self._batches.get(kind)
        if batch is None:
            batch = self._batches[kind] = []
            self._loop.call_soon(self._send, kind)

        future: asyncio.Future[tuple[Record | None, ReadInfo]] = self._loop.create_future()
        batch.append((key, future))
        return future

    def _send(self, kind: tuple[Level, float]) -> None:
        task = self._loop.create_task(self._fetch(*kind, self._batches.pop(kind)))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _fetch(self, level: Level, timeout_s: float, pending: list[_PendingGet]) -> None:
        """Request a batch of keys from the node, and complete each get's future with its record or the error.

        A future that is already done was cancelled by its caller, and is skipped.
        """
        deadline = self._loop.time() + timeout_s
        batch_size = len(pending)
        try:
            while pending:
                keys = [key for key, _future in pending]
                time_left_s = max(0.001, deadline - self._loop.time())
                info, rows = await self._get_rows(keys, level, time_left_s)
                for (_key, future), row in zip(pending, rows, strict=False):
                    if not future.done():
                        future.set_result((None if row is None else decode_record(row), info))
                # A response is limited in size, so it may cover only the first keys.
                pending = pending[len(rows) :]
        except Exception as error:  # noqa: BLE001 - every waiting reader gets the error
            for _key, future in pending:
                if not future.done():
                    future.set_exception(copy_error(error))
        finally:
            self._waiting -= batch_size
