"""What readers and child processes notice of the activation of a restore."""

from __future__ import annotations

import subprocess
from contextlib import closing
from pathlib import Path

import pytest
from raftkv_storage_lmdb.lmdb_storage import LmdbStorage
from raftkv_storage_lmdb.plugin import LmdbSettings

from raftkv_core.system import IS_LINUX
from raftkv_testing.storage import contents, fill


def test_read_that_races_with_a_restore_returns_the_restored_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A thread that was preempted in `read` moves to the new store, because the writer may be closing the old one."""
    with closing(LmdbStorage(tmp_path, LmdbSettings(reserve_bytes=0))) as storage, storage.read():
        restore = storage.begin_restore()
        fill(restore, {"kv": {b"new": b"1"}})
        read_old = storage._database.read

        def read_after_activation() -> object:
            restore.activate()
            return read_old()

        monkeypatch.setattr(storage._database, "read", read_after_activation)
        assert contents(storage) == {"kv": {b"new": b"1"}}


@pytest.mark.skipif(not IS_LINUX, reason="reads /proc")
def test_child_process_inherits_no_file_of_the_store(tmp_path: Path) -> None:
    """Otherwise the child would hold on to the disk space of a store that a restore has replaced."""
    with closing(LmdbStorage(tmp_path, LmdbSettings(reserve_bytes=0))):
        inherited = subprocess.check_output(["ls", "-l", "/proc/self/fd/"], close_fds=False, text=True)
    assert str(tmp_path) not in inherited
