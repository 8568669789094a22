"""Decrypted data does not outlast the next run."""

from __future__ import annotations

import os
import shutil
import sys
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import Mock

import pytest

from raftkv_core import system
from raftkv_server._util.scratch_folders import SCRATCH_PREFIX, scratch_folder


def leave_folder(parent):
    """Return a folder as a killed run leaves it."""
    with scratch_folder(parent) as running:
        (running / "backup").write_text("secret")
        return shutil.copytree(running.parent, parent / f"{SCRATCH_PREFIX}0killed0")


def test_cleanup_removes_only_the_directories_of_killed_runs(tmp_path):
    """The folder of a run that still works stays."""
    with scratch_folder(tmp_path) as running:
        (running / "backup").write_text("secret")
        leave_folder(tmp_path)
        with scratch_folder(tmp_path) as second:
            assert {*tmp_path.iterdir()} == {running.parent, second.parent}
    assert [*tmp_path.iterdir()] == []


def test_new_run_creates_no_lock_file_in_a_directory_that_is_being_removed(tmp_path, monkeypatch):
    """It starts just before the other removes the folder. A new lock file there would make that run fail."""
    rmdir, listings = os.rmdir, []

    def start_another_first(path, **options):
        if Path(path) != ending.parent:
            return rmdir(path, **options)
        monkeypatch.undo()
        ending.mkdir()  # the other saw it a moment ago
        with monkeypatch.context() as patch:
            patch.setattr(shutil, "rmtree", Mock())  # it has not got that far yet
            with scratch_folder(tmp_path):
                ending.rmdir()
        listings.append([*Path(path).iterdir()])
        return rmdir(path, **options)

    with scratch_folder(tmp_path) as ending:
        (ending / "backup").write_text("secret")
        monkeypatch.setattr(os, "rmdir", start_another_first)
    assert (listings, ending.parent.exists()) == ([[]], False)


def test_run_removes_the_lock_file_of_its_own_directory_last(tmp_path, monkeypatch):
    """A run that is killed while it cleans up must leave a folder that the next run can lock."""
    monkeypatch.setattr(TemporaryDirectory, "__exit__", lambda self, *_error: self._finalizer.detach() and None)
    with scratch_folder(tmp_path) as folder:
        (folder / "store").mkdir()
        (folder / "store/data").write_text("secret")
        (folder / "backup").write_text("secret")
    assert [each.name for each in folder.parent.iterdir()] == [".lock"]


def test_cleanup_of_a_leftover_directory_removes_its_lock_file_last(tmp_path, monkeypatch):
    """The run that removes it may be killed too."""
    left, rmtree = leave_folder(tmp_path), shutil.rmtree
    monkeypatch.setattr(shutil, "rmtree", lambda path: sys.exit() if path == left else rmtree(path))
    with pytest.raises(SystemExit), scratch_folder(tmp_path):
        pass
    assert [each.name for each in left.iterdir()] == [".lock"]


def test_cleanup_keeps_a_directory_without_a_lock_file(tmp_path):
    """A `fetch` of 0.1.5 takes no lock, so it may still be running."""
    (older := tmp_path / f"{SCRATCH_PREFIX}12345678").mkdir()
    (older / "backup").touch()
    with scratch_folder(tmp_path):
        assert [each.name for each in older.iterdir()] == ["backup"]


@pytest.mark.parametrize("is_leftover", [True, False])
def test_cleanup_does_not_follow_a_symlink(tmp_path, monkeypatch, is_leftover):
    """Root may clean up where another user can rename the folder."""
    (target := tmp_path / "target").mkdir()
    (target / "precious").touch()

    def swap(folder):
        monkeypatch.undo()
        folder.rename(tmp_path / "moved")
        folder.symlink_to(target)

    if is_leftover:
        left = leave_folder(tmp_path)
        monkeypatch.setattr(system, "lock", lambda _descriptor: swap(left))
        with scratch_folder(tmp_path):
            assert left.is_symlink()
    else:
        with suppress(OSError), scratch_folder(tmp_path) as own:  # some Pythons refuse to remove the link
            swap(own.parent)
    assert (tmp_path / "moved").exists()
    assert [each.name for each in target.iterdir()] == ["precious"]
