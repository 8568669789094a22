"""The script of a node's container, with a stand-in for `raftkv`."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess

import psutil
import pytest

from raftkv_testing.deployment import wait_for
from tools.docs.check import ROOT
from tools.packaging.chart import CHART

RAFTKV = """#!/bin/sh
[ -e mended ] || { touch hold; exit 5; }
trap 'echo stopped; exit 7' TERM
echo serving
while true; do sleep 0.05; done
"""
"""Fails until it is mended. Meanwhile the admin asks for a hold."""


@pytest.fixture
def held(tmp_path):
    """A container that was held after its node had failed. Its /data is `tmp_path`."""
    (tmp_path / "raftkv").write_text(RAFTKV)
    (tmp_path / "raftkv").chmod(0o755)
    script = (ROOT / CHART / "files/run.sh").read_text().replace("/data/", "./")
    environ = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "POD": "store-0"}
    with subprocess.Popen(
        ["sh", "-c", script], cwd=tmp_path, env=environ, stdout=subprocess.PIPE, text=True, start_new_session=True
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
    # Until the script has stored the node's PID, it exits on SIGTERM without forwarding it. In a container the script
    # is PID 1, so the kernel then kills the node.
    wait_for(lambda: psutil.Process(held.pid).status() == psutil.STATUS_SLEEPING, "the script to wait for the node")
    held.terminate()
    assert held.wait() == 7
    assert held.stdout.read() == "stopped\n"


def test_container_on_debug_hold_exits_on_sigterm(held):
    held.terminate()
    assert held.wait() == 0
