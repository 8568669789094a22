"""A real node whose compaction is left to the client, as Kubernetes needs it."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from raftkv_testing.deployment import wait_for
from tests.etcd.gateway import Gateway, text
from tests.kubernetes.marks import MARKS
from tests.support.cluster import EtcdNode
from tests.support.commands import run_here

pytestmark = MARKS

ALARM = "the history fills the disk"


def test_unlimited_history_raises_an_alarm_until_a_client_compacts(tmp_path: Path) -> None:
    """The history grows beyond the default limit of 128 MiB, and old revisions stay readable."""
    node = EtcdNode(tmp_path, environ={"RAFTKV_STORAGE__LMDB__SIZE_MAX": "400MiB"})
    with node.started(), closing(Gateway(node.url)) as gateway:
        url = f"--url=http://127.0.0.1:{node.management_port}"
        unlimited = run_here("settings", "history_revisions=unlimited", "history_bytes=unlimited", url, environ={})
        assert unlimited.returncode == 0, unlimited.stderr

        def put(value: bytes) -> int:
            answer = node.request("PUT", "/v1/kv/key", value)
            assert answer.status < 300, answer
            return int(answer.headers["raftkv-revision"])

        def alarms() -> list[bool]:
            said = [
                run_here(command, f"--url=http://127.0.0.1:{node.port}", environ={})
                for command in ("status", "doctor")
            ]
            return [
                *(ALARM in " ".join(each.stdout.decode().split()) for each in said),
                b"\nraftkv_node_space_history_alarm 1" in node.request("GET", "/metrics").body,
            ]

        first = put(b"first")
        assert not any(alarms())
        newest = max(put(bytes(1 << 20)) for _ in range(180))
        wait_for(lambda: all(alarms()), "the alarm in all places")
        _, status = gateway.post("/v3/maintenance/status", {})
        assert "errors" not in status, "an early warning must not make etcd's tools call the member unhealthy"

        _, old = gateway.post("/v3/kv/range", {"key": text(b"key"), "revision": first})
        assert old["kvs"][0]["value"] == text(b"first")
        assert gateway.post("/v3/kv/compaction", {"revision": newest})[0] == 200
        wait_for(lambda: not any(alarms()), "the end of the alarm")
