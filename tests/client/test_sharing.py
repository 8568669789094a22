"""A lock has one holder at a time, even if processes die or pause. The programs follow docs/use/client.md."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from raftkv_testing.deployment import Deployment, wait_for
from tests.client import sharing
from tests.robustness.cluster import PATIENCE_S, Cluster
from tests.robustness.holders import Shared, broken
from tools.docs.check import ROOT

pytestmark = pytest.mark.long

PROGRAMS = 6
KILLS = 12
"""Kills of the leader. At each, the lock's holder pauses until others have held it. The whole takes two minutes."""
TURNS = 5
"""Turns of the lock before the next kill."""


@contextmanager
def programs(folder: Path, urls: str) -> Iterator[list[int]]:
    """Start the programs, and return their process ids."""
    started: list[subprocess.Popen[bytes]] = []
    with (folder / "output.log").open("wb") as log:
        try:
            for _number in range(PROGRAMS):
                command = [sys.executable, "-m", sharing.__name__, str(folder), urls]
                started.append(subprocess.Popen(command, cwd=ROOT, stdout=log, stderr=log))
            yield [each.pid for each in started]
            assert all(each.poll() is None for each in started), (folder / "output.log").read_text()
        finally:
            for each in started:
                each.kill()
                each.wait()


def holder_of_the_lock(node: Deployment) -> int:
    """Wait for a holder, and return its process id."""
    found = wait_for(lambda: node.served("GET", "/v1/locks/job").json()["holders"], "a holder", PATIENCE_S)
    return int(found[0]["holder"])


def changes(node: Deployment) -> list[dict[str, Any]]:
    """Return all changes of the lock."""
    found: list[dict[str, Any]] = []
    after, is_more = 0, True
    while is_more:
        page = node.served("GET", f"/v1/changes?prefix=locks/&after={after}&limit=1000").json()
        found += page["changes"]
        is_more, after = page["revision"] > after, page["revision"]
    return found


@pytest.mark.timeout(1800)
def test_six_processes_share_a_lock(tmp_path: Path) -> None:
    """The lock never has two holders, each has a higher token than all before, and work continues."""
    shared = Shared(tmp_path / "shared")
    shared.begin()

    def tokens() -> set[int]:
        return {line["token"] for line in shared.lines()}

    def taken_on() -> None:
        before = len(tokens())
        wait_for(lambda: len(tokens()) >= before + TURNS, "others take the lock", PATIENCE_S)

    with Cluster(tmp_path / "cluster", engine="pysyncobj").started() as cluster:
        urls = ",".join(f"http://127.0.0.1:{node.port}" for node in cluster.nodes.values())
        with programs(tmp_path / "shared", urls) as running:
            for _time in range(KILLS):
                taken_on()
                leader = cluster.leader()
                holder = holder_of_the_lock(leader)
                assert holder in running
                os.kill(holder, signal.SIGSTOP)
                leader.kill("node")
                taken_on()
                os.kill(holder, signal.SIGCONT)
                cluster.wait_whole()
        assert broken(shared.lines(), changes(cluster.leader())) == []
