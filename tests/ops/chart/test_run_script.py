"""The script of a node's container, with a stand-in for `raftkv`."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess

import pytest

from tools.docs.check import ROOT
from tools.packaging.chart import CHART

RAFTKV = """#!/bin/sh
[ -e mended ] || { touch hold; exit 5; }
trap 'echo stopped; exit 7' TERM
echo serving
while true; do sleep 0.05; done
"""
"""Fails until it is mended. Meanwhile the admin asks for a hold."""

FORK = '"$@" &\n'
STALL = "[ ! -e stall ] || while true; do sleep 0.05; done\n"
"""Keeps the script at the point just after the fork, as a busy machine does for a moment."""


@pytest.fixture
def held(tmp_path):
    """A container that was held after its node had failed. Its /data is `tmp_path`."""
    (tmp_path / "raftkv").write_text(RAFTKV)
    (tmp_path / "raftkv").chmod(0o755)
    script = (ROOT / CHART / "files/run.sh").read_text().replace("/data/", "./")
    assert FORK in script
    command = ["sh", "-c", script.replace(FORK, FORK + STALL)]
    environ = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "POD": "store-0"}
    with subprocess.Popen(
        command, cwd=tmp_path, env=environ, stdout=subprocess.PIPE, text=True, start_new_session=True
    ) as shell:
        try:
            assert "has ended with status 5" in shell.stdout.readline()
            assert "waiting until" in shell.stdout.readline()
            yield shell
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)


def test_container_starts_the_node_once_its_debug_hold_file_is_removed(held, tmp_path):
    """The container forwards SIGTERM, waits for the node, and exits with its status."""
    (tmp_path / "hold").rename(tmp_path / "mended")
    assert held.stdout.readline() == "serving\n"
    held.terminate()
    assert held.wait() == 7
    assert held.stdout.read() == "stopped\n"


def test_container_forwards_a_sigterm_that_arrives_just_after_it_started_the_node(held, tmp_path):
    (tmp_path / "stall").touch()
    (tmp_path / "hold").rename(tmp_path / "mended")
    assert held.stdout.readline() == "serving\n"
    held.terminate()
    assert held.wait() == 7


def test_container_on_debug_hold_exits_on_sigterm(held):
    held.terminate()
    assert held.wait() == 0
