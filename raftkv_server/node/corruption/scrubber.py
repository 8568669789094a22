"""Checks the store for corruption (a scrub) at a throttled pace: after each start, daily, and on request.

Steps run in the writer thread, between commits (`fsm/storage/scrub.py`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final, TypeVar

from raftkv_core.errors import RaftkvError, StreamInvalid
from raftkv_core.interfaces.consensus import Clock
from raftkv_core.interfaces.storage import Storage
from raftkv_core.values import Finding
from raftkv_server.fsm.storage.buffer import Layer
from raftkv_server.fsm.storage.checksums import CheckedStorage
from raftkv_server.fsm.storage.corruption_report import CorruptionScan
from raftkv_server.fsm.storage.scrub import Scrub
from raftkv_server.node.corruption.failure_triage import CRASHED, FailureTriage
from raftkv_server.node.storage.committer import Committer
from raftkv_server.node.storage.non_durable_storage import SnapshotFile
from raftkv_server.reads.status_fields import ScrubStatus

__all__ = ["DAY_S", "Scrubber"]

DAY_S: Final = 86_400.0
OVERDUE_S: Final = 2 * DAY_S
RETRY_INTERVAL_S: Final = 60.0
WORK_S: Final = 0.002
"""Time for which the scrub may keep a commit waiting."""
PAUSE_FACTOR: Final = 3
BUSY_PAUSE_FACTOR: Final = 30
"""The scrub pauses this many times as long as it worked; the second number holds while clients write."""
PAUSE_S_MAX: Final = 0.5
REST_FACTOR: Final = 10
"""After a false alarm, the next urgent scrub waits this many times as long as the last one took."""

PassT = TypeVar("PassT", Scrub, CorruptionScan)


class Scrubber:
    """Schedules and runs background corruption checks. Call `poll` about once a second while `run` is running."""

    def __init__(
        self,
        storage: CheckedStorage,
        snapshot_file: SnapshotFile | None,
        committer: Committer,
        triage: FailureTriage,
        *,
        clock: Clock,
        now_s: Callable[[], float],
        logger: Any,
    ) -> None:
        self._storage = storage
        self._snapshot_file = snapshot_file
        self._committer = committer
        self._triage = triage
        self._clock = clock
        self._now_s = now_s
        self._logger = logger
        self.damage = ""
        """The corruption that the last scrub found and confirmed in a second pass."""
        self.miscount = ""
        """See `Scrub.miscount`."""
        self.on_damage: Callable[[], None] = lambda: None
        self.census = CorruptionScan()
        """The inventory of unreadable rows in a corrupt store that stays in use; otherwise empty."""
        self.on_census: Callable[[], None] = lambda: None
        """Called when `census` was replaced. May raise OSError or RaftkvError."""

        self._is_kept = asyncio.Event()
        self._is_bug = False
        self._generation = storage.generation
        """The storage generation that the last pass read."""
        self._passes = 0
        self._ended_s: int | None = None
        self._ended_at = self._due_at = self._urgent_allowed_at = clock.monotonic()
        self._requested = asyncio.Event()
        self._is_running = self._is_suspected = self._has_rewritten = False
        self._failure = ""
        self._logged_bytes = 0
        self.request()

    def request(self) -> None:
        """Start an integrity scan of the store now, or after the running scan."""
        if not self._triage.is_repairing:
            self._requested.set()

    def suspect(self) -> None:
        """Schedule an urgent integrity check of the store, after an event that suggests corruption."""
        self._is_suspected = True

    def keep_store(self, *, is_bug: bool) -> None:
        """Record that the corrupt store stays in use, so that a scan lists its unreadable rows.

        With `is_bug`, only the store's counters are wrong, and corruption hides no row from reads.
        """
        self._is_kept.set()
        self._is_bug = is_bug
        if is_bug:
            self._set_census(CorruptionScan())

    def check_store_replaced(self) -> None:
        """Clear the corruption state if a snapshot has replaced the store."""
        if self.damage and self._generation != self._storage.generation:
            self.damage = self.miscount = ""
            self._set_census(CorruptionScan())

    def poll(self) -> None:
        """Request a scrub if the daily one is due, or if corruption is suspected."""
        now = self._clock.monotonic()
        if self._triage.seen_damage:
            self.suspect()
        is_urgent = self._is_suspected and not self.damage and now >= self._urgent_allowed_at
        if not self._is_running and (is_urgent or now >= self._due_at):
            self.request()

    def status(self) -> ScrubStatus:
        """Return the status of the integrity check. `Repair` fills in the fields `repair` and `repaired_s`."""
        return {
            "state": "running" if self._is_running or self._requested.is_set() else "idle",
            "ended_s": self._ended_s,
            "passes": self._passes,
            "damage": self.damage,
            "miscount": self.miscount,
            "repair": "",
            "repaired_s": None,
        }

    def findings(self) -> Iterator[Finding]:
        is_overdue = self._clock.monotonic() - self._ended_at > OVERDUE_S and not self._triage.is_repairing
        if is_overdue or self._failure:
            summary = f"store scrub failed ({self._failure})" if self._failure else "no scrub completed in two days"
            remedy = "Damage in its store may go unnoticed. Check its disk and its log, then scrub again"
            yield Finding("scrub", "warning", summary, remedy, "raftkv doctor --scrub")
        if self._has_rewritten:
            summary = "the snapshot file was damaged, and was rewritten from memory"
            yield Finding("disk", "warning", summary, "Check its disk. A restart clears this finding")

    async def run(self) -> None:
        """Run each requested scrub, until cancelled. One that fails is retried after `RETRY_INTERVAL_S`."""
        while True:
            await self._requested.wait()
            self._requested.clear()
            self._is_running = True
            try:
                await self._scrub()
            except (RaftkvError, OSError) as error:
                # Such an error is no evidence of corrupt rows.
                self._logger.warning("the store's integrity scrub failed", reason=str(error))
                self._failure = str(error)
                self._due_at = self._urgent_allowed_at = self._clock.monotonic() + RETRY_INTERVAL_S
            self._is_running = False

    async def _scrub(self) -> None:
        """Scan the whole store for corruption, report what is found, and schedule the next scan."""
        began = self._clock.monotonic()
        is_urgent = self._is_suspected
        self._triage.seen_damage = ""
        self._is_suspected = False
        scrub = await self._read_store(is_urgent=is_urgent)
        if scrub.damage:
            self._logger.warning("the store seems damaged, so the integrity check is repeated", damage=scrub.damage)
            scrub = await self._read_store(is_urgent=True)

        self._publish_result(scrub)
        await self._list_unreadable_rows()
        if not self.damage and self._snapshot_file is not None:
            await self._repair_snapshot_file(self._snapshot_file)
        self._record_completion(began, was_urgent=is_urgent)

    def _publish_result(self, scrub: Scrub) -> None:
        """Record what a scan found, and raise the alarm if the store is corrupt."""
        # Anybody may read why a node is not ready, and only admins may see its digests.
        self.damage = "its rows do not match its digests" if scrub.miscount else scrub.damage
        self.miscount = scrub.miscount
        if self.damage:
            self._logger.error("the store is damaged", folder=str(self._triage.files.store), damage=scrub.damage)
            self.on_damage()

    def _record_completion(self, began: float, *, was_urgent: bool) -> None:
        """Count a finished scan, and set when the next daily one is due and the next urgent one may start."""
        now = self._ended_at = self._clock.monotonic()
        self._passes += 1
        self._ended_s = int(self._now_s())
        self._failure = ""

        self._due_at = began + DAY_S
        rest_s = REST_FACTOR * (now - began) if was_urgent else 0.0
        self._urgent_allowed_at = now + rest_s

    async def _list_unreadable_rows(self) -> None:
        """List the unreadable rows of a corrupt store that stays in use, and publish the list."""
        census = CorruptionScan()
        if self.damage and not self._triage.scans_crash:
            # Listing the rows may crash the process, so it waits until it is clear that no repair can start.
            await self._is_kept.wait()
            census = await self._make_pass(CorruptionScan, self._storage.engine, is_urgent=True)
        self._set_census(CorruptionScan() if self._is_bug else census)

    def _set_census(self, census: CorruptionScan) -> None:
        self.census = census
        self.on_census()

    async def _read_store(self, *, is_urgent: bool) -> Scrub:
        if not self._triage.scans_crash:
            return await self._make_pass(Scrub, self._storage, is_urgent=is_urgent)
        scrub = Scrub()
        scrub.damage = CRASHED
        return scrub

    async def _make_pass(self, kind: type[PassT], storage: Storage, *, is_urgent: bool) -> PassT:
        """Scan the whole store once, starting over if a snapshot replaces it."""
        try:
            while True:
                generation = storage.generation
                scrub = kind()
                self._committer.before_commit = partial(self._follow_commit, scrub, storage)
                while not scrub.is_done:
                    worked_s = await self._committer.run_in_writer(partial(self._work, scrub, storage))
                    await self._pause(worked_s, is_urgent=is_urgent or self._is_suspected)
                if generation == storage.generation:
                    self._generation = generation
                    return scrub
        finally:
            self._committer.before_commit = None

    def _follow_commit(self, scrub: Scrub | CorruptionScan, storage: Storage, layer: Layer) -> None:
        with storage.read() as txn:
            scrub.follow_commit(txn, layer.tables)

    def _work(self, scrub: Scrub | CorruptionScan, storage: Storage) -> float:
        """Continue the integrity scan `scrub` for about `WORK_S` seconds, and return the elapsed seconds."""
        began = self._clock.monotonic()
        worked_s = 0.0
        with storage.read() as txn:
            while not scrub.is_done and worked_s < WORK_S:
                scrub.step(txn)
                worked_s = self._clock.monotonic() - began
        return worked_s

    async def _pause(self, worked_s: float, *, is_urgent: bool = False) -> None:
        logged_bytes = self._logged_bytes
        self._logged_bytes = self._committer.logged_bytes
        factor = PAUSE_FACTOR if is_urgent or logged_bytes == self._logged_bytes else BUSY_PAUSE_FACTOR
        await self._clock.sleep(min(factor * worked_s, PAUSE_S_MAX))

    async def _repair_snapshot_file(self, snapshot_file: SnapshotFile) -> None:
        """Verify a non-durable engine's snapshot file.

        If it is corrupt, rewrite it from the intact rows in memory.
        """
        try:
            step = partial(next, snapshot_file.verify(), False)
            while await self._committer.run_in_writer(step):
                await self._pause(WORK_S)
        except StreamInvalid as error:
            self._logger.error("the snapshot file is damaged, so the node writes a new one", damage=str(error))
            await self._committer.rewrite_snapshot_file()
            self._has_rewritten = True
