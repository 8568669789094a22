"""A file that the product writes is whole or absent."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from raftkv_core._util.files import make_folder, saving


def test_concurrent_writers_of_one_file_do_not_interleave(tmp_path: Path) -> None:
    """The writer that ends last wins, with all of its bytes."""
    path = tmp_path / ("n" * 255)
    with saving(path) as slow:
        slow.write(b"slow, ")
        slow.flush()
        with saving(path) as quick:
            quick.write(b"quick, and longer than the other")
        slow.write(b"whole")
        slow.flush()
        assert path.read_bytes() == b"quick, and longer than the other"
    assert [each.read_bytes() for each in tmp_path.iterdir()] == [b"slow, whole"]


def test_next_writer_removes_temporary_files_of_a_killed_writer(tmp_path: Path) -> None:
    """Whatever its name was to be. A file that is being written stays, and so does a user's with a similar name."""
    users = tmp_path / "report.20240506.new"
    users.touch()
    with saving(tmp_path / "monday") as file:
        killed = Path(file.name)
    killed.touch()
    for old in (users, killed):
        os.utime(old, (0, 0))
    with saving(tmp_path / "slow"), saving(tmp_path / "tuesday"):
        pass
    assert {each.name for each in tmp_path.iterdir()} == {users.name, "monday", "slow", "tuesday"}


def test_concurrently_created_file_is_not_overwritten(tmp_path: Path) -> None:
    """Without `replace`, the second writer fails and leaves nothing."""
    path = tmp_path / "file"
    with pytest.raises(FileExistsError), saving(path, replace=False):
        path.write_bytes(b"first")
    assert [each.read_bytes() for each in tmp_path.iterdir()] == [b"first"]


def test_write_succeeds_without_hard_link_support(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Such as FAT, and many that are mounted from an object store."""

    def refuse(*_paths: Path) -> None:
        raise OSError(errno.EPERM, "no links")

    monkeypatch.setattr(os, "link", refuse)
    with saving(tmp_path / "file", replace=False) as file:
        file.write(b"whole")
    assert {each.name: each.read_bytes() for each in tmp_path.iterdir()} == {"file": b"whole"}


def test_a_failed_write_leaves_the_old_file(tmp_path: Path) -> None:
    """Nothing is left beside it, and an error names the file that the user gave."""
    path = tmp_path / "file"
    path.write_bytes(b"old")
    with pytest.raises(KeyboardInterrupt), saving(path):
        raise KeyboardInterrupt
    assert [each.read_bytes() for each in tmp_path.iterdir()] == [b"old"]
    with pytest.raises(NotADirectoryError) as raised, saving(path / "below"):
        pass
    assert raised.value.filename == str(path / "below")


@pytest.mark.parametrize("replace", [True, False])
def test_file_is_synced_before_its_rename_and_its_directory_afterwards(tmp_path, syncs, replace):
    """A power loss leaves no partly written file, and cannot undo a write that has returned."""
    with saving(tmp_path / "file", replace=replace) as file:
        file.write(b"content")
    assert syncs.take() == ["write file.new", "sync file.new", "rename file.new file", "sync ."]


def test_parent_of_each_new_directory_is_synced(tmp_path, syncs):
    """A power loss cannot remove a new directory, and with it the files that were synced there."""
    make_folder(tmp_path / "a" / "b")
    assert syncs.take() == ["mkdir a", "mkdir a/b", "sync a", "sync ."]
