"""The storage contract for disk space: what `space` reports over time, and which files an engine releases."""

from __future__ import annotations

import gc
import shutil
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from raftkv_core.interfaces.storage import Storage
from raftkv_testing.simulation.context import seeded
from raftkv_testing.storage.kit import Rows, StorageKit, fill, needs
from raftkv_testing.storage.processes import Child
from raftkv_testing.storage_child.roles import NEW, OLD

__all__ = ["SpaceContract"]

DATA_BYTES: Final = 1 << 20
SLACK_BYTES: Final = 256 << 20
"""Allows for the engine's free pages and reserve, and for other programs that use the file system."""


class SpaceContract(StorageKit):
    """Tests of disk usage. Those of released files recognize only the folders of `raftkv_core.Generations`."""

    def test_space_describes_the_activated_store(self, storage: Storage) -> None:
        """After `activate`, `used_bytes` counts the restored rows."""
        storage.space()
        restore = storage.begin_restore()
        fill(restore, _random_rows(0))
        restore.activate()
        assert storage.space().used_bytes >= DATA_BYTES, "after activate, used_bytes must count the new store"

    def test_free_pages_do_not_count_as_used(self, storage: Storage) -> None:
        """`used_bytes` grows with new rows, also if they reuse the pages of deleted ones."""
        growths = []
        for seed in range(5):  # an engine may compact its files in some of the rounds
            rows = _random_rows(seed)
            before = storage.space().used_bytes
            fill(storage, rows)
            growths.append(storage.space().used_bytes - before)
            with storage.write() as txn:
                txn.delete_many("kv", rows["kv"])
                txn.commit()

        assert max(growths[1:]) >= DATA_BYTES // 2, (
            f"used_bytes must not count free pages, but each new MiB of rows added {growths} bytes"
        )

    @needs("durable")
    def test_free_space_fits_the_disk(self, directory: Path, storage: Storage) -> None:
        """`free_bytes` exceeds neither the file system's free space nor the engine's own limit."""
        before = shutil.disk_usage(directory).free
        space = storage.space()
        free_bytes = max(before, shutil.disk_usage(directory).free)
        assert space.free_bytes <= free_bytes + space.file_bytes + space.reserve_bytes + SLACK_BYTES, (
            f"free_bytes is {space.free_bytes}, but the file system has only {free_bytes} bytes available"
        )
        assert not space.limit_bytes or space.free_bytes <= space.limit_bytes, "free_bytes must respect limit_bytes"

    @needs("durable")
    def test_discarded_restore_is_removed(self, directory: Path, storage: Storage) -> None:
        """`discard` and `close` remove the files of an unfinished restore."""
        for name in ("discard", "close"):
            restore = storage.begin_restore()
            fill(restore, NEW)
            if name == "discard":
                restore.discard()
            else:
                storage.close()
            assert not (directory / "unfinished").exists(), f"{name} must remove the files of an unfinished restore"

    @needs("shared_readers")
    def test_maintain_removes_stores_without_readers(self, directory: Path, storage: Storage) -> None:
        """A replaced store is removed once its last reader has closed or died."""
        for ending in ("closed", "died"):
            with Child("reader", self.spec(directory)) as reader:
                reader.ask("open")
                storage.begin_restore().activate()
                if ending == "closed":
                    reader.ask("close")
                else:
                    reader.kill()
                storage.maintain()
                stores = sorted(path.name for path in directory.glob("generation-*"))
                assert len(stores) <= 1, f"maintain must remove an old store whose reader has {ending}: {stores}"

    @needs("durable")
    def test_close_releases_all_files(self, directory: Path) -> None:
        """After `close`, the process has no file of the current or a replaced store open."""
        with closing(self.make(directory)) as storage:
            fill(storage, OLD)
            storage.begin_restore().activate()
        left = [path for path in _list_open_files() if path.is_relative_to(directory)]
        assert not left, f"close must release all files, but these are open: {left}"


def _random_rows(seed: int) -> Rows:
    """Return rows that no engine can compress."""
    source = seeded(seed)
    return {"kv": {source.randbytes(8): source.randbytes(DATA_BYTES // 16) for _ in range(16)}}


def _list_open_files() -> list[Path]:
    gc.collect()  # a library may close its files when its last object is collected
    paths = []
    for descriptor in Path("/proc/self/fd").glob("*"):
        with suppress(FileNotFoundError):  # closed meanwhile, like the one that lists the folder
            paths.append(descriptor.readlink())
    return paths
