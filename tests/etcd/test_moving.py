"""The manual's recipes for an import from a real etcd, and for the way back."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftkv_testing.deployment import wait_for
from tests.etcd.third_party import ETCDCTL
from tests.etcd.way_back import MIRROR
from tests.support.cluster import EtcdNode, start_all
from tests.support.real_etcd import real_etcd
from tools.go.programs import build

pytestmark = [pytest.mark.install, pytest.mark.needs("etcd", "go"), pytest.mark.timeout(900)]

DOCS = Path(__file__).parents[2] / "docs/use"
EXPORT, IMPORT = re.findall(
    r"(?m)^\$ (.*)", (DOCS / "import-export.md").read_text("utf-8").partition("## Keys from")[2]
)


class Shell:
    """Knows both servers as $ETCD and $RAFTKV."""

    def __init__(self, folder: Path, etcd: str, node: EtcdNode) -> None:
        (folder / "etcdctl").symlink_to(build(ETCDCTL))
        self.folder, self.etcd = folder, etcd
        self.environ = {"PATH": f"{folder}:{Path(sys.executable).parent}:{os.environ['PATH']}", "ETCD": etcd}
        self.environ |= {"RAFTKV": node.url, "RAFTKV_URL": f"http://127.0.0.1:{node.port}"}

    def __call__(self, line: str, server: str = "$ETCD") -> str:
        patient = "" if line.startswith(EXPORT) else "ETCDCTL_COMMAND_TIMEOUT=60s"
        script = f"exec 2>&1; export ETCDCTL_ENDPOINTS={server} {patient}; {line}"
        return subprocess.check_output(["sh", "-ec", script], cwd=self.folder, env=self.environ, text=True)


@pytest.fixture
def shell(tmp_path: Path, cluster: list[EtcdNode]) -> Iterator[Shell]:
    with real_etcd(tmp_path / "old") as url:
        shell = Shell(tmp_path, url, cluster[1])
        wait_for(lambda: "OK" in shell("etcdctl put a 1 || true"), "etcd")
        yield shell


def test_snapshot_migration_keeps_revisions_increasing_and_is_reversible(
    shell: Shell, cluster: list[EtcdNode]
) -> None:
    """The revisions also outlast a kill of all nodes."""
    token = "etcdctl lock job -- sh -c 'echo $ETCD_LOCK_REV'"
    before = int(shell(token))
    imported = shell(f"{EXPORT}; {IMPORT}").split()[-1]
    for node in cluster:
        node.kill_all()
    start_all(*cluster)
    assert int(shell(token, "$RAFTKV")) > int(imported) > before
    assert "compacted" in shell(f"etcdctl watch a --rev {before + 2} || true", "$RAFTKV")

    shell("raftkv delete a; raftkv put b 2")
    environ = shell.environ | {"MOVED": imported, "ETCDCTL_ENDPOINTS": shell.environ["RAFTKV"]}
    with subprocess.Popen(["sh", "-c", f"exec env {MIRROR}"], env=environ) as mirror:
        try:
            wait_for(lambda: shell("etcdctl get '' --prefix").split() == ["b", "2"], "the mirror")
        finally:
            mirror.kill()
