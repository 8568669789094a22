"""Decrypted data does not outlast the next run."""

from __future__ import annotations

import shutil

from raftkv_server._util.scratch_folders import SCRATCH_PREFIX, scratch_folder


def test_only_a_killed_runs_folder_is_removed(tmp_path):
    """The folder of a run that still works stays."""
    with scratch_folder(tmp_path) as running:
        (running / "backup").write_text("secret")
        shutil.copytree(running, tmp_path / f"{SCRATCH_PREFIX}0killed0")
        with scratch_folder(tmp_path) as second:
            assert {*tmp_path.iterdir()} == {running, second}
    assert [*tmp_path.iterdir()] == []
