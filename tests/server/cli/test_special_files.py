"""Commands that write or read a backup refuse pipes and devices, and leave them as they are."""

from __future__ import annotations

import os

import pytest

from raftkv_core.errors import ConfigError
from raftkv_server.backups import refuse_special_file
from tests.support.commands import said_here


@pytest.fixture
def pipe(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    return tmp_path / "pipe"


@pytest.mark.parametrize(
    "command", [("backup",), ("backups", "fetch"), ("etcd", "convert", "snapshot.db")], ids=" ".join
)
def test_backup_is_not_written_over_a_named_pipe(pipe, command):
    """Even with --force, the command fails, and the pipe stays a pipe."""
    ended = said_here(*command, pipe, "--force")
    assert (ended.returncode, "is not a regular file" in ended.stderr, pipe.is_fifo()) == (2, True, True)


def test_link_to_redirected_standard_output_is_refused_but_an_ordinary_link_is_not(tmp_path):
    """Under pytest, standard output is redirected to a regular file, as with `> FILE`."""
    (tmp_path / "stdout").symlink_to("/proc/self/fd/1")
    with pytest.raises(ConfigError, match="not a regular file"):
        refuse_special_file(tmp_path / "stdout")

    (tmp_path / "monday").touch()
    (tmp_path / "latest").symlink_to("monday")
    refuse_special_file(tmp_path / "latest")


def test_reading_a_backup_from_a_pipe_names_the_remedy(pipe, tmp_path):
    """No command waits for a writer."""
    config = tmp_path / "raftkv.toml"
    assert said_here("config", "new", config).returncode == 0
    for command in (
        ("restore", pipe, "--config", config),
        ("restore", "-", "--config", config),
        ("backups", "verify", pipe),
        ("init", tmp_path / "cluster", "--hosts", "127.0.0.2", "--consensus", "pysyncobj", "--restore", pipe),
    ):
        ended = said_here(*command)
        assert (ended.returncode, "save it in a file" in ended.stderr) == (1, True), ended
