"""A store for tests of transports: the real state machine in memory, without log, consensus or node.

    store = MachineStore()                     # on a running loop; a `Store` with additional controls for tests
    store.error = Unavailable("no leader")     # every request raises it, until it is None again
    store.asked, store.commands                # the transport's requests

Requests can be held, and answered later in the order that the test chooses:

    store.hold()
    ...                                        # len(store.held) requests wait
    store.release(reverse=True)
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from raftkv_storage_memory.memory_storage import MemoryStorage

from raftkv_core import commands
from raftkv_core.commands import Outcome, Status
from raftkv_core.commands.cluster_settings import DEFAULTS
from raftkv_core.commands.decode import BadCommand, decode_command
from raftkv_core.commands.entries import ProposalId, encode_entry
from raftkv_core.commands.principal import split_principal
from raftkv_core.errors import InvalidRequest, Refused
from raftkv_core.interfaces.consensus import Entry, EntryKind, Level, Member, MemberStatus, Snapshot
from raftkv_core.interfaces.transport import (
    Change,
    ChangesPage,
    History,
    Lease,
    Range,
    ReadInfo,
    Record,
    Standing,
    Usage,
)
from raftkv_core.values import Finding, LeaderState, Quota
from raftkv_server._util.pause_detector import boottime
from raftkv_server.fsm.keys.read_only_txn import Query
from raftkv_server.fsm.quotas import read_quotas
from raftkv_server.fsm.size_limits import largest, required_sizes
from raftkv_server.fsm.snapshots.incremental_backup_pages import decode_request, read_page
from raftkv_server.fsm.snapshots.snapshot import SnapshotSource
from raftkv_server.fsm.state import StateMachine
from raftkv_server.fsm.storage import reads
from raftkv_server.fsm.storage.history import history_room, read_history, revision_at
from raftkv_server.fsm.storage.meta import read_state
from raftkv_server.fsm.storage.prefix_usage import read_usage
from raftkv_server.node.user_distribution import UserDistributor
from raftkv_server.node.writes.idempotency_lookup import recall
from raftkv_server.rates.exemptions import RateLimitExemptions
from raftkv_server.rates.token_buckets import Ledger
from raftkv_server.reads.leader_loss import Monitor

__all__ = ["MachineStore"]

_EPOCH: Final = b"h" * 16
_CLUSTER: Final = b"c" * 16
_CUT_OFF_S: Final = 30.0
_TERM: Final = 3
_PAGE_CHANGES: Final = 100


class _Backup:
    """A snapshot that is held in memory."""

    def __init__(self, source: SnapshotSource) -> None:
        self.label = source.label
        self.length_bytes = source.length_bytes
        self._chunks = list(source.chunks())

    async def chunks(self) -> AsyncIterator[bytes]:
        for chunk in self._chunks:
            yield chunk

    async def close(self) -> None:
        self._chunks.clear()


class MachineStore:
    """A `Store` that fails on demand and records its requests."""

    def __init__(self) -> None:
        self._storage = MemoryStorage(Path(), None)
        self._machine = StateMachine(self._storage, storage_durable=False)
        self._moved = asyncio.Event()
        self._holding = False
        self.index = 0
        self.error: Exception | None = None
        """While set, every request raises this error."""
        self.error_once: Exception | None = None
        """The next command is applied, then raises this error."""
        self.outcome: Outcome | None = None
        """While set, every command returns this outcome, and none is applied."""
        self.info: ReadInfo | None = None
        """While set, every read returns this."""
        self.asked: list[tuple[str, dict[str, Any]]] = []
        """Every request with its options."""
        self.commands: list[bytes] = []
        """Every proposed command, whatever its outcome."""
        self.held: list[asyncio.Future[None]] = []
        self.never_held: set[str] = set()
        """The methods that `hold` leaves out."""
        self.facts: dict[str, Any] = {"ready": True, "reasons": []}
        self.metrics: dict[str, Mapping[str, float]] = {}
        """The metrics that each transport has reported."""
        self.findings: dict[str, Sequence[Finding]] = {}
        """The findings that each source has reported."""
        self.urls: dict[str, dict[str, Sequence[str]]] = {}
        """Advertised URLs by transport and node id."""
        self.on_moved: list[Callable[[], object]] = []
        """Called when the revision or the leader state may have changed."""
        self.audited: list[Mapping[str, Any]] = []
        """The events that were sent to the audit log."""

        self._leader_monitor = Monitor()
        self._is_cut_off = False
        self._users = UserDistributor(
            self._machine,
            lambda command, _timeout_s: asyncio.ensure_future(self.propose(command)),
            node_id="node1",
            members=lambda: ["node1"],
            now=boottime,
            confirmed_at=lambda: boottime() - _CUT_OFF_S if self._is_cut_off else boottime(),
            cut_off_s=_CUT_OFF_S,
        )
        self.names = self._users.names
        self.applied_user_changes = self._users.applied_changes
        self.names_unconfirmed = self._users.unconfirmed

        self._ledger = ledger = Ledger(self._machine, boottime)
        self.tell_use = ledger.tell_use
        self.draw = ledger.draw
        self.count_watches = ledger.count_watches
        self.waive = RateLimitExemptions(
            self._machine, boottime, partial(recall, self._machine), lambda _command: False
        ).waive
        self.closed = False
        self.apply(commands.genesis(_CLUSTER, _EPOCH, DEFAULTS))

    # ---------------------------------------------------------------- controls for tests

    @property
    def revision(self) -> int:
        return self._machine.revision

    @property
    def is_cut_off(self) -> bool:
        """Set this to simulate a node that has been leaderless for too long to know that its user list is current."""
        return self._is_cut_off

    @is_cut_off.setter
    def is_cut_off(self, is_cut_off: bool) -> None:
        self._is_cut_off = is_cut_off
        self._users.complete_long_polls()

    def set_leader_state(self, state: LeaderState) -> None:
        """Act like a node that has lost its leader, or found one."""
        self._leader_monitor.update(state)
        for callback in self.on_moved:
            callback()

    def put(self, key: bytes, value: bytes) -> None:
        """Set a key directly, without recording a request."""
        assert self.apply(commands.put(key, value)).status == Status.OK

    def set_up(self, **values: bytes) -> None:
        """Set several keys."""
        for key, value in values.items():
            self.put(key.encode(), value)

    def compact(self, revision: int) -> None:
        assert self.apply(commands.compact(revision)).status == Status.OK

    def record(self, key: bytes) -> Record | None:
        """Return a record directly, without recording a request."""
        with self._storage.read() as txn:
            return reads.get(txn, key, None)

    def value(self, key: bytes) -> bytes | None:
        record = self.record(key)
        return None if record is None else record.value

    def all_changes(self, after: int) -> list[Change]:
        """Return all events since a revision, without recording a request."""
        found: list[Change] = []
        with self._storage.read() as txn:
            while (page := reads.changes(txn, after)).revision > after:
                found += page.changes
                after = page.revision
        return found

    def hold(self) -> None:
        """Block all new requests until `release`."""
        self._holding = True

    def release(self, *, reverse: bool = False) -> None:
        """Let the blocked requests proceed, oldest first unless `reverse`, and stop blocking."""
        self._holding = False
        held = self.held
        self.held = []
        for waiter in reversed(held) if reverse else held:
            if not waiter.done():
                waiter.set_result(None)

    def reset(self) -> None:
        """Clear the injected errors and the recorded requests, and release blocked requests. The data stays."""
        self.error = self.error_once = self.outcome = self.info = None
        self.release()
        self.asked.clear()
        self.commands.clear()
        self.audited.clear()

    # ---------------------------------------------------------------- the state machine

    def apply(self, command: bytes) -> Outcome:
        """Apply a command directly, without recording a request. Like a node, it first raises the store's limits if
        the command needs that."""
        with suppress(BadCommand):  # the state machine reports the error
            decoded = decode_command(split_principal(command)[1])
            lacking = required_sizes(decoded) & ~self._machine.state.sizes
            if lacking:
                self.apply(commands.raise_limits(lacking))

        epoch = b"\x00" * 16 if self.index == 0 else _EPOCH  # the first entry creates the epoch
        self.index += 1
        data = encode_entry(epoch, ProposalId("test", 1, self.index), [command])
        entry = Entry(self.index, 1, EntryKind.COMMAND, data)
        outcome = self._machine.apply(self.index - 1, [entry])[0].outcomes[0]

        layer = self._machine.begin_commit()
        assert layer is not None
        self._machine.write_commit(layer, sync=False)
        self._machine.end_commit(layer, synced=False)

        # Wake the current watches; later ones wait for a new event.
        moved = self._moved
        self._moved = asyncio.Event()
        moved.set()
        self._users.poll()
        for callback in self.on_moved:
            callback()
        return outcome

    async def _enter(self, what: str, **options: Any) -> None:
        """Begin a request: record it, wait while requests are held, and raise the injected error if there is one."""
        self.asked.append((what, options))
        if self._holding and what not in self.never_held:
            waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self.held.append(waiter)
            await waiter
        if self.error is not None:
            raise self.error

    # ---------------------------------------------------------------- Store

    async def propose(self, command: bytes, *, timeout_s: float | None = None) -> Outcome:
        self.commands.append(command)
        await self._enter("propose", timeout_s=timeout_s)
        await asyncio.sleep(0)
        outcome = self.outcome if self.outcome is not None else self.apply(command)
        if self.error_once is not None:
            error = self.error_once
            self.error_once = None
            raise error
        return outcome

    async def recall(self, command: bytes) -> Outcome | None:
        await self._enter("recall")
        return recall(self._machine, command)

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
        commands.check_key(key)
        options = {"level": level, "revision": revision, "min_revision": min_revision, "timeout_s": timeout_s}
        await self._enter("get", **options, **({} if max_lag_s is None else {"max_lag_s": max_lag_s}))
        with self._storage.read() as txn:
            state = read_state(txn)
            return reads.get(txn, key, revision), self._info(level, state.revision, state.index)

    async def lease(
        self, lease: int, *, level: Level = "linearizable", timeout_s: float | None = None, owner: str | None = None
    ) -> tuple[Lease | None, ReadInfo]:
        await self._enter("lease", level=level, timeout_s=timeout_s)
        found, info = self._leases(lease, 1, level, keys=True, owner=owner)
        return (found[0] if found else None), info

    async def leases(
        self,
        first: int = 1,
        *,
        limit: int = 100,
        level: Level = "linearizable",
        timeout_s: float | None = None,
        owner: str | None = None,
    ) -> tuple[list[Lease], ReadInfo]:
        await self._enter("leases", level=level, timeout_s=timeout_s)
        return self._leases(first, limit, level, keys=False, owner=owner)

    def _leases(
        self, first: int, limit: int, level: Level, *, keys: bool, owner: str | None
    ) -> tuple[list[Lease], ReadInfo]:
        with self._storage.read() as txn:
            state = read_state(txn)
            found = reads.leases(txn, first, limit, keys=keys, owner=owner)
            return found, self._info(level, state.revision, state.index)

    async def get_rows(
        self, keys: Sequence[bytes], *, level: Level, timeout_s: float
    ) -> tuple[ReadInfo, list[bytes | None]]:
        """Serve a node socket's read; each key counts as one request."""
        options = {"level": level, "revision": None, "min_revision": None, "timeout_s": timeout_s}
        await asyncio.gather(*(self._enter("get", **options) for _key in keys))
        with self._storage.read() as txn:
            state = read_state(txn)
            return self._info(level, state.revision, state.index), reads.newest_rows(txn, keys, 1 << 20)

    async def get_many(
        self, keys: Sequence[bytes], *, level: Level = "linearizable", timeout_s: float | None = None
    ) -> tuple[list[Record | None], ReadInfo]:
        await self._enter("get_many", keys=keys, level=level, timeout_s=timeout_s)
        with self._storage.read() as txn:
            state = read_state(txn)
            return [reads.get(txn, key, None) for key in keys], self._info(level, state.revision, state.index)

    async def range(
        self,
        start: bytes,
        end: bytes | None,
        *,
        level: Level = "linearizable",
        revision: int | None = None,
        min_revision: int | None = None,
        max_lag_s: float | None = None,  # noqa: ARG002 - part of the protocol
        limit: int = 100,
        keys_only: bool = False,
        count: bool = False,
        reverse: bool = False,
        bytes_max: int | None = None,
        columns: bool = False,
        timeout_s: float | None = None,  # noqa: ARG002 - part of the protocol
    ) -> Range:
        await self._enter(
            "range",
            start=start,
            end=end,
            level=level,
            revision=revision,
            min_revision=min_revision,
            limit=limit,
            bytes_max=bytes_max,
        )
        with self._storage.read() as txn:
            state = read_state(txn)
            rows, more, total = reads.range_rows(
                txn,
                start,
                end,
                revision=revision,
                limit=limit,
                keys_only=keys_only,
                count=count,
                reverse=reverse,
                bytes_max=bytes_max,
                columns=columns,
            )
            return Range(rows, more, total, self._info(level, state.revision, state.index))

    async def query(self, command: bytes, *, timeout_s: float | None = None) -> Outcome:
        query = Query(command)
        await self._enter("query", timeout_s=timeout_s)
        with self._storage.read() as txn:
            return query.answer(txn)

    def _info(self, level: Level, revision: int, index: int) -> ReadInfo:
        return self.info if self.info is not None else ReadInfo(level, revision, index)

    async def changes(
        self,
        after: int,
        *,
        start: bytes = b"",
        end: bytes | None = None,
        limit: int = 1_000,
        from_compacted: bool = False,
        is_early: bool = False,  # noqa: ARG002 - this store shows each change at once
    ) -> ChangesPage:
        await self._enter("changes", after=after, limit=limit)
        with self._storage.read() as txn:
            return reads.changes(txn, after, start, end, limit, from_compacted=from_compacted)

    async def history(
        self, key: bytes, *, before: int | None = None, limit: int = 100, timeout_s: float | None = None
    ) -> History:
        await self._enter("history", key=key, before=before, limit=limit, timeout_s=timeout_s)
        commands.check_key(key)
        with self._storage.read() as txn:
            return read_history(txn, key, before, limit)

    async def history_room(self, revision: int, *, timeout_s: float | None = None) -> tuple[int, int]:
        await self._enter("history_room", revision=revision, timeout_s=timeout_s)
        with self._storage.read() as txn:
            return history_room(txn, revision)

    async def quotas(self, *, level: Level = "linearizable", timeout_s: float | None = None) -> list[Quota]:
        await self._enter("quotas", level=level, timeout_s=timeout_s)
        with self._storage.read() as txn:
            return read_quotas(txn)

    async def usage(self, prefix: bytes, *, after: bytes | None = None, timeout_s: float | None = None) -> Usage:
        await self._enter("usage", prefix=prefix, after=after, timeout_s=timeout_s)
        with self._storage.read() as txn:
            return read_usage(txn, prefix, after)

    async def revision_at(self, time_ms: int, *, strict: bool = False, timeout_s: float | None = None) -> int:
        await self._enter("revision_at", time_ms=time_ms, timeout_s=timeout_s)
        with self._storage.read() as txn:
            return revision_at(txn, time_ms, int(time.time() * 1_000), strict=strict)

    async def watch(
        self,
        after: int,
        *,
        start: bytes = b"",
        end: bytes | None = None,
        is_patient: bool = True,  # noqa: ARG002 - this store is always available
        heartbeat_s: float = 15.0,
        is_early: bool = False,  # noqa: ARG002 - this store shows each change at once
    ) -> AsyncIterator[ChangesPage]:
        """Yield a page when the revision advances, and an empty page after `heartbeat_s` without a change."""
        while True:
            moved = self._moved
            page = await self.changes(after, start=start, end=end, limit=_PAGE_CHANGES)
            if page.revision > after:
                after = page.revision
                yield page
                continue

            waiting = asyncio.ensure_future(moved.wait())
            try:  # before Python 3.12, wait_for loses a cancellation that comes with the change
                done, _pending = await asyncio.wait([waiting], timeout=heartbeat_s)
            finally:
                waiting.cancel()

            if not done:
                yield page

    async def progress(self) -> int:
        await self._enter("progress")
        return self.revision

    def quiet_until(self, after: int, *, start: bytes = b"", end: bytes | None = None) -> int:  # noqa: ARG002
        """Return the last revision known to have no change in the range; here always `after`.

        This store's watches yield a page for every revision.
        """
        return after

    async def raise_floor(self, revision: int) -> int:  # noqa: ARG002 - this store shows each change at once
        return self.revision

    def standing(self) -> Standing:
        return Standing(_TERM, _EPOCH, self._machine.compacted)

    def leader_monitor(self) -> Monitor:
        return self._leader_monitor

    async def advertise(self, transport: str, urls: Sequence[str]) -> None:
        commands.advertise("node1", transport, urls)
        self.urls.setdefault(transport, {})["node1"] = list(urls)

    async def client_urls(self, transport: str) -> Mapping[str, Sequence[str]]:
        await self._enter("client_urls", transport=transport)
        return {node_id: urls for node_id, urls in self.urls.get(transport, {}).items() if urls}

    async def backup(self) -> Snapshot:
        await self._enter("backup")
        with self._storage.read() as txn:
            return _Backup(SnapshotSource(txn))

    async def increment_page(self, request: bytes, *, timeout_s: float | None = None) -> bytes:
        await self._enter("increment_page", timeout_s=timeout_s)
        with self._storage.read() as txn:
            return read_page(txn, decode_request(request))

    async def audit(self, event: Mapping[str, Any]) -> None:
        self.audited.append(event)

    async def tell_figures(self, transport: str, figures: Mapping[str, float]) -> None:
        self.metrics[transport] = figures

    async def tell_findings(self, source: str, findings: Sequence[Finding]) -> None:
        self.findings[source] = findings

    async def status(self) -> dict[str, Any]:
        await self._enter("status")
        return {
            "node_id": "node1",
            "cluster_id": _CLUSTER.hex(),
            "cluster_name": "test",
            "history_id": _EPOCH.hex(),
            "role": "leader",
            "leader": "node1",
            "term": _TERM,
            "applied_index": self.index,
            "revision": self.revision,
            "format": self._machine.state.format_version,
            "sizes": {**largest(self._machine.state.sizes), "held": []},
            "storage": "memory",
            "consensus": "solo",
            "version": "0.1.0",
            "members": [{"node_id": "node1", "address": "127.0.0.1:8088"}],
            "space": {"used_bytes": 1, "low": False, "low_bytes": 0},
            "settings": dict(self._machine.settings),
            "figures": {"log": {"syncs": 7}},
            **self.facts,
        }

    async def statuses(self) -> dict[str, dict[str, Any]]:
        return {"node1": {**await self.status(), "usage": self._ledger.usage()}}

    async def scrub(self) -> None:
        await self._enter("scrub")

    async def members(self) -> Sequence[MemberStatus]:
        await self._enter("members")
        return [MemberStatus("node1", "127.0.0.1:8088", "leader", reachable=True, match_index=self.index, lag=0)]

    async def add_member(self, member: Member, *, timeout_s: float | None = None) -> None:
        await self._enter("add_member", member=member, timeout_s=timeout_s)
        raise InvalidRequest("consensus 'solo' has one member and cannot be joined")

    async def remove_member(self, node_id: str, *, timeout_s: float | None = None) -> None:
        await self._enter("remove_member", node_id=node_id, timeout_s=timeout_s)
        raise Refused("no")

    async def transfer_leadership(self, node_id: str | None, *, timeout_s: float | None = None) -> None:
        await self._enter("transfer_leadership", node_id=node_id, timeout_s=timeout_s)
        raise Refused("no")

    async def close(self) -> None:
        self.closed = True
