"""Scrubs the node's store at a pace that clients do not notice: after each start, daily, and on request.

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
from raftkv_server.fsm.storage.census import Census
from raftkv_server.fsm.storage.checksums import CheckedStorage
from raftkv_server.fsm.storage.scrub import Scrub
from raftkv_server.node.damage.triage import CRASHED, Triage
from raftkv_server.node.storage.committer import Committer
from raftkv_server.node.storage.snapshot_file import SnapshotFile
from raftkv_server.reads.status import ScrubStatus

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
"""After a suspicion proved wrong, the next one waits this many times as long as that scrub took."""

PassT = TypeVar("PassT", Scrub, Census)


class Scrubber:
    """Call `poll` about once a second while `run` is running."""

    def __init__(
        self,
        storage: CheckedStorage,
        snapshot_file: SnapshotFile | None,
        committer: Committer,
        triage: Triage,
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
        """What the last scrub found in both of its passes."""
        self.miscount = ""
        """See `Scrub.miscount`."""
        self.on_damage: Callable[[], None] = lambda: None
        self.census = Census()
        """Of a damaged store that stays in use; otherwise it is empty."""
        self.on_census: Callable[[], None] = lambda: None
        """Called when `census` was replaced. May raise OSError or RaftkvError."""
        self._is_kept = asyncio.Event()
        self._is_bug = False
        self._generation = storage.generation
        """The store that the last pass has read."""
        self._passes = 0
        self._ended_s: int | None = None
        self._ended_at = self._due_at = self._rested_at = clock.monotonic()
        self._wanted = asyncio.Event()
        self._is_running = self._is_suspected = self._has_rewritten = False
        self._failure = ""
        self._logged_bytes = 0
        self.request()

    def request(self) -> None:
        """Scrub now, or once more if a scrub is running."""
        if not self._triage.is_repairing:
            self._wanted.set()

    def suspect(self) -> None:
        """Scrub soon and quickly, because something has happened that damage could explain."""
        self._is_suspected = True

    def keep_store(self, *, is_bug: bool) -> None:
        """Note that no repair begins now, so a census is due. If a bug has spoiled the counts, no row is hidden."""
        self._is_kept.set()
        self._is_bug = is_bug
        if is_bug:
            self._set_census(Census())

    def note_store(self) -> None:
        """Forget the damage of a store that a snapshot has replaced."""
        if self.damage and self._generation != self._storage.generation:
            self.damage = self.miscount = ""
            self._set_census(Census())

    def poll(self) -> None:
        now = self._clock.monotonic()
        if self._triage.met:
            self.suspect()
        is_urgent = self._is_suspected and not self.damage and now >= self._rested_at
        if not self._is_running and (is_urgent or now >= self._due_at):
            self.request()

    def status(self) -> ScrubStatus:
        """`Repair` fills in the last two."""
        return {
            "state": "running" if self._is_running or self._wanted.is_set() else "idle",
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
            summary = f"its scrub failed ({self._failure})" if self._failure else "no scrub has ended for two days"
            remedy = "Damage in its store may go unnoticed. Check its disk and its log, then scrub again"
            yield Finding("scrub", "warning", summary, remedy, "raftkv doctor --scrub")
        if self._has_rewritten:
            summary = "its snapshot file was damaged, and it has written a new one from memory"
            yield Finding("disk", "warning", summary, "Check its disk. This finding ends with a restart")

    async def run(self) -> None:
        while True:
            await self._wanted.wait()
            self._wanted.clear()
            self._is_running = True
            try:
                await self._scrub()
            except (RaftkvError, OSError) as error:  # it says nothing about the rows
                self._logger.warning("the scrub failed", reason=str(error))
                self._failure = str(error)
                self._due_at = self._rested_at = self._clock.monotonic() + RETRY_INTERVAL_S
            self._is_running = False

    async def _scrub(self) -> None:
        began, is_urgent = self._clock.monotonic(), self._is_suspected
        self._triage.met, self._is_suspected = "", False
        if (scrub := await self._read_store(is_urgent=is_urgent)).damage:
            self._logger.warning("the store seems damaged, so the scrub reads it again", damage=scrub.damage)
            scrub = await self._read_store(is_urgent=True)
        # Anybody may read why a node is not ready, and only admins may see its digests.
        self.damage = "its rows do not add up to its digests" if scrub.miscount else scrub.damage
        self.miscount = scrub.miscount
        if self.damage:
            self._logger.error("the store is damaged", folder=str(self._triage.files.store), damage=scrub.damage)
            self.on_damage()
        await self._take_census()
        if not self.damage and self._snapshot_file is not None:
            await self._mend_file(self._snapshot_file)
        now = self._ended_at = self._clock.monotonic()
        self._passes, self._ended_s, self._failure = self._passes + 1, int(self._now_s()), ""
        self._due_at, self._rested_at = began + DAY_S, now + REST_FACTOR * (now - began) * is_urgent

    async def _take_census(self) -> None:
        census = Census()
        if self.damage and not self._triage.scans_crash:
            await self._is_kept.wait()  # a census may crash the process, and must not hold up a repair
            census = await self._make_pass(Census, self._storage.engine, is_urgent=True)
        self._set_census(Census() if self._is_bug else census)

    def _set_census(self, census: Census) -> None:
        self.census = census
        self.on_census()

    async def _read_store(self, *, is_urgent: bool) -> Scrub:
        if not self._triage.scans_crash:
            return await self._make_pass(Scrub, self._storage, is_urgent=is_urgent)
        scrub = Scrub()
        scrub.damage = CRASHED
        return scrub

    async def _make_pass(self, kind: type[PassT], storage: Storage, *, is_urgent: bool) -> PassT:
        """Make one pass. It begins anew if a snapshot replaces the store."""
        try:
            while True:
                generation, scrub = storage.generation, kind()
                self._committer.before_commit = partial(self._follow_commit, scrub, storage)
                while not scrub.is_done:
                    worked_s = await self._committer.run_in_writer(partial(self._work, scrub, storage))
                    await self._pause(worked_s, is_urgent=is_urgent or self._is_suspected)
                if generation == storage.generation:
                    self._generation = generation
                    return scrub
        finally:
            self._committer.before_commit = None

    def _follow_commit(self, scrub: Scrub | Census, storage: Storage, layer: Layer) -> None:
        with storage.read() as txn:
            scrub.follow_commit(txn, layer.tables)

    def _work(self, scrub: Scrub | Census, storage: Storage) -> float:
        """Take steps for `WORK_S`. Returns the seconds that they took."""
        began, worked_s = self._clock.monotonic(), 0.0
        with storage.read() as txn:
            while not scrub.is_done and worked_s < WORK_S:
                scrub.step(txn)
                worked_s = self._clock.monotonic() - began
        return worked_s

    async def _pause(self, worked_s: float, *, is_urgent: bool = False) -> None:
        logged_bytes, self._logged_bytes = self._logged_bytes, self._committer.logged_bytes
        factor = PAUSE_FACTOR if is_urgent or logged_bytes == self._logged_bytes else BUSY_PAUSE_FACTOR
        await self._clock.sleep(min(factor * worked_s, PAUSE_S_MAX))

    async def _mend_file(self, snapshot_file: SnapshotFile) -> None:
        """Verify the file of a storage that is not durable. The rows in memory are whole, so they can replace it."""
        try:
            step = partial(next, snapshot_file.verify(), False)
            while await self._committer.run_in_writer(step):
                await self._pause(WORK_S)
        except StreamInvalid as error:
            self._logger.error("the snapshot file is damaged, so the node writes a new one", damage=str(error))
            await self._committer.rewrite_snapshot_file()
            self._has_rewritten = True
