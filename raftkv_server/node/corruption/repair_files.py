"""The on-disk steps of a repair. Each step commits with one rename, so it is atomic across a crash.

    DATA/damage       a description of the corruption
    DATA/damaged/     the damaged store, while an empty one takes its place and is filled
    DATA/discarded/   the same, once the copy is whole
    DATA/repaired     the corruption that was last repaired; its mtime is the time of the repair

Call `set_aside`, `put_back` and `clear_store` only while storage is closed. All methods raise OSError.
"""

from __future__ import annotations

import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftkv_core._util.files import sync
from raftkv_server.process.datadir import Layout

__all__ = ["LOST", "RepairFiles"]

LOST: Final = "the store was lost, and the log alone cannot rebuild it"
"""The reason for repairing a missing store.

This repair changes no file until the snapshot is complete, because the operator may put the store back.
"""


class RepairFiles:
    """Manages the files with which a data directory quarantines a corrupt store and records its repair."""

    def __init__(self, layout: Layout, *, is_durable: bool) -> None:
        """Compute the paths that a repair uses in the data directory `layout`.

        `is_durable` is the storage engine's capability. A non-durable store is kept as a snapshot file.
        """
        self._layout = layout
        self.store = layout.storage if is_durable else layout.streams
        self.damaged = layout.damaged
        self._discarded = layout.path / "discarded"
        self._damage_file = layout.path / "damage"
        self.repaired_file = layout.path / "repaired"
        self._is_lost = False

    @property
    def is_set_aside(self) -> bool:
        return self._is_lost or self.damaged.exists()

    @property
    def has_unrecorded_repair(self) -> bool:
        return self._discarded.exists()

    def read_damage(self) -> str:
        if self._is_lost:
            return LOST
        with suppress(FileNotFoundError):
            return self._damage_file.read_text("utf-8", "replace").strip() or "unknown damage"
        return "unknown damage"

    def read_repair_time(self) -> float | None:
        """Return the time of the last repair, in seconds since 1970; None if the operator has removed its file."""
        with suppress(FileNotFoundError):
            return self.repaired_file.stat().st_mtime
        return None

    def set_aside(self, damage: str) -> None:
        """Quarantine the store: record `damage`, and move the store away. A lost store is only noted in memory."""
        if damage == LOST:
            self._is_lost = True
            return
        self._layout.write_running(self._damage_file, f"{damage}\n".encode())
        self._rename(self.store, self.damaged)
        self.clear_store()

    def clear_store(self) -> None:
        """Empty the store directory, which may hold a partly installed snapshot."""
        assert self.is_set_aside
        if self._is_lost:
            return
        with suppress(FileNotFoundError):
            shutil.rmtree(self.store)
        self.store.mkdir(mode=0o700)

    def put_back(self) -> None:
        if self._is_lost:
            self._is_lost = False
        else:
            self.clear_store()
            self._rename(self.damaged, self.store)
        self._damage_file.unlink(missing_ok=True)

    def accept_copy(self) -> None:
        """Make the installed snapshot this node's store.

        The snapshot must be durable, and the log must continue from the snapshot's position.
        """
        sync(self._layout.path)  # the copy's folder is new
        if self._is_lost:
            self._layout.write_running(self._damage_file, f"{LOST}\n".encode())
            self._discarded.mkdir(mode=0o700)
            self._is_lost = False
            sync(self._layout.path)
        else:
            self._rename(self.damaged, self._discarded)

    def record_repair(self) -> None:
        """Record the completed repair, and delete the corrupt store and its marker files."""
        self._layout.faulty_file.unlink(missing_ok=True)
        self._layout.write_running(self.repaired_file, f"{self.read_damage()}\n".encode())
        shutil.rmtree(self._discarded)
        self._damage_file.unlink(missing_ok=True)

    def _rename(self, old: Path, new: Path) -> None:
        old.replace(new)
        sync(self._layout.path)
