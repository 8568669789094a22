"""The store that RaftKV offers for other projects' tests."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest

from raftkv_client import Client
from raftkv_client.transactions import put
from raftkv_testing.deployment import DEADLINE_S, wait_for
from raftkv_testing.local_cluster import LocalCluster

pytestmark = pytest.mark.long

KILLED = """
import os, signal
from raftkv_testing.local_cluster import LocalCluster

store = LocalCluster().__enter__()
store.client.put("a", "1")
print(store._supervisor._process.pid, flush=True)
os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.parametrize("time", ["first", "second"])
def test_each_test_gets_a_clean_store(raftkv: LocalCluster, time: str) -> None:
    """Earlier writes, locks and kills leave no trace, and clients find the store without configuration."""
    assert list(raftkv.client.range()) == []
    with Client() as client:
        client.put(time, "x")
        client.lock("job", wait=0).__enter__()  # never released
        assert [entry.key for entry in raftkv.client.range(time)] == [time]
    raftkv.nodes[0].kill()


def test_reset_removes_many_keys_and_quotas(raftkv: LocalCluster) -> None:
    """The store has more keys than one request removes, and a quota that would refuse the next test's."""
    for start in range(0, 1_500, 500):
        raftkv.client.txn([], [put(f"{number}", "") for number in range(start, start + 500)])
    raftkv.client.set_quota("", keys_max=1)
    raftkv.reset()
    assert (list(raftkv.client.range()), raftkv.client.quotas()) == ([], [])


def test_running_store_cannot_be_started_again(raftkv: LocalCluster) -> None:
    """Otherwise leaving the block would end the store for all later tests."""
    with pytest.raises(RuntimeError, match="is already running"), raftkv:
        pass


def test_interrupted_test_leaves_a_usable_store_for_the_next_test(
    raftkv: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The test is interrupted, as by a time limit, while it kills a node."""
    with monkeypatch.context() as patch:
        patch.setattr(raftkv._supervisor, "answer", Mock(side_effect=TimeoutError))
        with pytest.raises(TimeoutError):
            raftkv.nodes[0].kill()
    raftkv.reset()
    assert raftkv.client.put("a", "1")


def test_cluster_fixture_survives_node_kills(raftkv_cluster: LocalCluster) -> None:
    """Writes survive the kill of one node, and of all nodes once they are restarted."""
    first, second, third = raftkv_cluster.nodes
    client = Client(timeout=DEADLINE_S)
    client.put("a", "1")
    first.kill()
    client.put("b", "2")
    second.kill()
    third.stop()
    raftkv_cluster.start()
    assert [entry.text for entry in client.range()] == ["1", "2"]
    client.close()


def test_killed_test_run_leaves_no_processes_or_folders(tmp_path: Path) -> None:
    """No process or folder remains, although the tests could not clean up."""
    environ = {**os.environ, "TMPDIR": str(tmp_path), "XDG_RUNTIME_DIR": str(tmp_path)}
    done = subprocess.run([sys.executable, "-c", KILLED], env=environ, stdout=subprocess.PIPE, text=True, check=False)
    wait_for(lambda: not psutil.pid_exists(int(done.stdout)), "the end of what ran the node")
    assert [path.name for path in tmp_path.iterdir() if path.is_dir()] == []
    assert not [
        each for each in psutil.process_iter(["cmdline"]) if str(tmp_path) in " ".join(each.info["cmdline"] or [])
    ]
