"""The manual's recipes for the move from a real etcd, and for the way back."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftkv_testing.deployment import wait_for
from tests.etcd.patroni import check_replication, pair_at
from tests.etcd.servers import EtcdNode
from tests.etcd.third_party import ETCDCTL
from tests.support.apiserver import real_etcd
from tools.go.programs import build

pytestmark = [
    *(pytest.mark.install, pytest.mark.etcd, pytest.mark.http, pytest.mark.lmdb, pytest.mark.pysyncobj),
    *(pytest.mark.needs("etcd", "go"), pytest.mark.timeout(900)),
]

PAGE = (Path(__file__).parents[2] / "docs/use/import-export.md").read_text("utf-8").partition("## Move from etcd")[2]
EXPORT, IMPORT, MIRROR = re.findall(r"(?m)^\$ (.*)", PAGE)


class Shell:
    """Knows both servers as $ETCD and $RAFTKV."""

    def __init__(self, folder: Path, etcd: str, node: EtcdNode) -> None:
        (folder / "etcdctl").symlink_to(build(ETCDCTL))
        self.folder, self.etcd = folder, etcd
        self.environ = {"PATH": f"{folder}:{Path(sys.executable).parent}:{os.environ['PATH']}", "ETCD": etcd}
        self.environ |= {"RAFTKV": node.url, "RAFTKV_URL": f"http://127.0.0.1:{node.port}"}

    def __call__(self, line: str, server: str = "$ETCD") -> str:
        script = f"exec 2>&1; export ETCDCTL_ENDPOINTS={server} ETCDCTL_COMMAND_TIMEOUT=60s; {line}"
        return subprocess.check_output(["sh", "-ec", script], cwd=self.folder, env=self.environ, text=True)


@pytest.fixture
def shell(tmp_path: Path, cluster: list[EtcdNode]) -> Iterator[Shell]:
    with real_etcd(tmp_path / "old") as url:
        shell = Shell(tmp_path, url, cluster[1])
        wait_for(lambda: "OK" in shell("etcdctl put a 1 || true"), "etcd")
        yield shell


def test_tokens_rise_watches_are_told_and_there_is_a_way_back(shell: Shell, cluster: list[EtcdNode]) -> None:
    """The revisions also outlast a kill of all nodes."""
    token = "etcdctl lock job -- sh -c 'echo $ETCD_LOCK_REV'"
    before = int(shell(token))
    imported = shell(f"{EXPORT}; {IMPORT}").split()[-1]
    for node in cluster:
        node.kill_all()
    for node in cluster:
        node.start(wait=False)
    for node in cluster:
        node.wait_ready()
    assert int(shell(token, "$RAFTKV")) > int(imported) > before
    assert "compacted" in shell(f"etcdctl watch a --rev {before + 2} || true", "$RAFTKV")

    shell("raftkv delete a; raftkv put b 2")
    with subprocess.Popen(["sh", "-c", f"exec {MIRROR}"], env=shell.environ | {"IMPORTED": imported}) as mirror:
        try:
            wait_for(lambda: shell("etcdctl get '' --prefix").split() == ["b", "2"], "the mirror")
        finally:
            mirror.kill()


@pytest.mark.needs("postgresql", "user_namespaces", "safe_path")
def test_patroni_moves_without_a_restart_of_postgresql(shell: Shell, clients: Path, cluster: list[EtcdNode]) -> None:
    """The primary stays the same."""
    pause, resume = map(str.split, re.findall("`patronictl (.*?)`", PAGE))
    with pair_at(shell.folder, clients, [shell.etcd.removeprefix("http://")]) as (first, second):
        started = first.sql("select pg_postmaster_start_time()")
        first.control(*pause)
        assert "'/service/demo/leader' is left out" in shell(f"{EXPORT}; {IMPORT}")
        for each, role in ((first, "primary"), (second, "replica")):
            each.restart_with([node.address for node in cluster])
            wait_for(lambda each=each, role=role: each.is_(role), f"the return of the {role}")
        first.control(*resume)
        assert shell("raftkv get /service/demo/leader").strip() == "first"
        assert first.sql("select pg_postmaster_start_time()") == started
        check_replication(first, second)
