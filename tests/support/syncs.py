"""Records the real syncs of this process, in order with the changes of files that they make durable.

    def test_file_is_synced_before_its_rename(tmp_path, syncs):
        write_file(tmp_path / "a", b"1")
        assert syncs.take() == ["write a.new", "sync a.new", "rename a.new a", "sync ."]

The changes are found by comparing the directory before each sync, so it does not matter which library makes them.
The sidecar's tests have the same recorder, `internal/testsyncs`.
"""

from __future__ import annotations

import os
import threading
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest

from raftkv_core._util.files import UNFINISHED


class _Item(NamedTuple):
    path: Path
    parent_inode: int
    checksum: int | None
    """None for a directory."""


class SyncRecorder:
    """Events below `root`: `mkdir`, `write`, `rename`, `remove` and `sync`, each with its relative paths."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._events: list[str] = []
        self._items: dict[int, _Item] = {}
        self._open_files = ExitStack()
        """Keeps the inodes in `_items` from being reused."""
        self._lock = threading.Lock()

    def take(self) -> list[str]:
        """Return the events since the last call."""
        with self._lock:
            self._record_changes()
            events, self._events = self._events, []
        return events

    def note(self, event: str) -> None:
        """Add an event of the test's own, such as a response."""
        with self._lock:
            self._record_changes()
            self._events.append(event)

    def sync(self, real_sync: Callable[[int], None], descriptor: int) -> None:
        real_sync(descriptor)
        path = Path(f"/proc/self/fd/{descriptor}").readlink()
        if path.is_relative_to(self._root):
            self.note(f"sync {self._name(path)}")

    def close(self) -> None:
        self._open_files.close()

    def _record_changes(self) -> None:
        before, self._items = self._items, dict(self._scan())
        for inode, item in self._items.items():
            old, name = before.get(inode), self._name(item.path)
            if old is None:
                self._open_files.callback(os.close, os.open(item.path, os.O_PATH))
                self._events.append(f"mkdir {name}" if item.checksum is None else f"write {name}")
                continue
            if (old.parent_inode, old.path.name) != (item.parent_inode, item.path.name):
                self._events.append(f"rename {self._name(old.path)} {name}")
            if old.checksum != item.checksum:
                self._events.append(f"write {name}")

        for inode, old in before.items():
            if inode not in self._items and not old.path.exists():
                self._events.append(f"remove {self._name(old.path)}")

    def _scan(self) -> Iterator[tuple[int, _Item]]:
        for path in sorted(self._root.rglob("*")):
            checksum = zlib.crc32(path.read_bytes()) if path.is_file() else None
            yield path.stat().st_ino, _Item(path, path.parent.stat().st_ino, checksum)

    def _name(self, path: Path) -> str:
        """Return the relative path, without the random part of a temporary file's name."""
        return UNFINISHED.sub(".new", str(path.relative_to(self._root)))


@pytest.fixture
def syncs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SyncRecorder]:
    """A recorder for `tmp_path`. Only one thread at a time may change the files there."""
    with closing(SyncRecorder(tmp_path)) as recorder:
        for name in ("fsync", "fdatasync"):
            monkeypatch.setattr(os, name, partial(recorder.sync, getattr(os, name)))
        yield recorder
