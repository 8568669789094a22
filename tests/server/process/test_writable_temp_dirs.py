"""Temporary files on a machine with few writable folders."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import pytest

from raftkv_core.errors import DataDirectoryError
from raftkv_server.process import socketdir
from raftkv_server.process.writable_temp_dirs import temporary_places
from raftkv_testing.ports import free_http_port
from raftkv_testing.waiting import wait_for


@pytest.fixture
def only(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """`only(folder, ...)` makes all other folders unwritable."""

    def allow(*folders: Path) -> None:
        monkeypatch.setattr(os, "access", lambda path, _mode: Path(path) in folders)

    return allow


def test_data_directory_is_the_last_temp_dir_candidate(
    tmp_path: Path, only: Callable[..., None], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A service may have XDG_RUNTIME_DIR, another folder of its own, or only its data directory."""
    own = tmp_path / "own"
    own.mkdir()
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(own))
    monkeypatch.setenv("TMPDIR", "/no/such/folder")
    only(own, Path("/var/tmp"), tmp_path)
    assert temporary_places(tmp_path / "data" / "run") == [str(own), "/var/tmp", str(tmp_path)]
    only(tmp_path)
    assert temporary_places(tmp_path / "data" / "run") == [str(tmp_path)]
    only()
    assert temporary_places(tmp_path) == []


def test_socket_falls_back_to_the_data_directory(only: Callable[..., None], tmp_path: Path) -> None:
    """The socket goes into the data directory if its path is short enough; otherwise the error says what to set."""
    with tempfile.TemporaryDirectory() as short:
        only(Path(short))
        socket = socketdir.create(Path(short))
        assert socket.parent.parent == Path(short)
        socketdir.remove(str(socket))
    long = tmp_path / ("d" * 100)
    long.mkdir()
    only(long)
    with pytest.raises(DataDirectoryError, match=r"d: its path is too long for a socket.*set XDG_RUNTIME_DIR"):
        socketdir.create(long)
    assert list(long.iterdir()) == []


READ_ONLY = """
mount -t tmpfs none "$1"
cut -d' ' -f2 /proc/self/mounts | sort -ru | while read -r at; do
  case "$at" in "$1"|/proc*|/sys*|/dev|/dev/pts) ;; *) mount -o remount,bind,ro "$at" ;; esac
done
cd "$1" && shift && exec "$@"
"""


@pytest.mark.needs("root", "mount")
@pytest.mark.parametrize("engine", ["solo", pytest.param("sidecar", marks=pytest.mark.long)])
@pytest.mark.long
def test_cluster_runs_when_only_the_data_directory_is_writable(engine: str) -> None:
    """`raftkv up` gets ready and exits with 0 on a read-only root without a folder for temporary files."""
    with tempfile.TemporaryDirectory() as folder:
        up = [
            sys.executable,
            "-m",
            "raftkv_server.cli",
            "up",
            "--nodes",
            "1",
            "--consensus",
            engine,
            "--data-dir",
            folder,
        ]
        process = subprocess.Popen(
            ["unshare", "--mount", "sh", "-c", READ_ONLY, "sh", folder, *up, "--http-port", str(free_http_port(1))],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        try:
            log = Path(f"/proc/{process.pid}/root{folder}/node1/node.log")
            wait_for(lambda: process.poll() is not None or (log.exists() and "node ready" in log.read_text()))
            process.send_signal(signal.SIGTERM)
            said, _ = process.communicate(timeout=60)
        finally:
            process.kill()
        assert process.returncode == 0, said
