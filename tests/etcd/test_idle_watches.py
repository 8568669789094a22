"""Real clients cope with the progress notifications that idle watches get without asking."""

import os
import subprocess
from contextlib import ExitStack, closing
from http.client import HTTPConnection

import pytest

from raftkv_testing.deployment import DEADLINE_S, wait_for
from tests.etcd.third_party import ETCDCTL
from tests.support.cluster import EtcdNode
from tools.go.programs import build

pytestmark = [pytest.mark.install, pytest.mark.timeout(900)]

PROGRAMS = {
    "etcd3": "print(etcd3.client('127.0.0.1', PORT).watch_once('idle').value)",
    "etcd3gw": "print(etcd3gw.client('127.0.0.1', PORT, api_path='/v3/').watch_once('idle')['kv']['value'])",
    "aetcd": """
import asyncio
async def main():
    async with aetcd.Client('127.0.0.1', PORT) as client:
        print((await client.watch_once(b'idle')).kv.value)
asyncio.run(main())
""",
}


def watch_while_history_passes(tmp_path, command_for, *, crashes):
    """Run a client that watches `idle`, and check that it prints the value that is put after two whole histories."""
    node = EtcdNode(tmp_path / "node", options={"cluster.settings.history_revisions": 20})
    environ = {"PATH": os.environ["PATH"], "PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION": "python"}
    output = tmp_path / "output"
    with node.started(), output.open("wb") as file, ExitStack() as stack:
        client = stack.enter_context(subprocess.Popen(command_for(node), env=environ, stdout=file, stderr=file))
        stack.callback(client.kill)
        wait_for(lambda: node.status()["figures"]["transports"].get("etcd", {}).get("watches"), "the watch")
        witness = stack.enter_context(closing(HTTPConnection(node.etcd_address, timeout=DEADLINE_S)))
        witness.request("POST", "/v3/watch", '{"create_request": {"key": "eA=="}}')
        responses = stack.enter_context(witness.getresponse())
        assert b"created" in responses.readline()
        for _ in range(4):
            for _ in range(10):
                node.served("PUT", "/v1/kv/busy", b"")
            assert b"events" not in responses.readline()
        if crashes:
            node.kill_all()
            node.start()
        node.served("PUT", "/v1/kv/idle", b"fresh")
        wait_for(lambda: client.poll() is not None or "fresh" in output.read_text(), "the event")
        assert "fresh" in output.read_text()


@pytest.mark.needs("go")
def test_go_client_resumes_an_idle_watch_after_a_crash(tmp_path):
    """The revision at which its watch began is compacted by then."""
    etcdctl = build(ETCDCTL)
    watch_while_history_passes(
        tmp_path, lambda node: [etcdctl, "--endpoints", node.url, "watch", "idle"], crashes=True
    )


@pytest.mark.needs("safe_path")
@pytest.mark.parametrize("name", PROGRAMS)
def test_python_client_ignores_progress_notifications_on_an_idle_watch(tmp_path, clients, name):
    """The client does not mistake a notification for the event that it waits for."""

    def command_for(node):
        return [clients / "bin" / "python", "-uc", f"import {name}\nPORT = {node.etcd_port}\n{PROGRAMS[name]}"]

    watch_while_history_passes(tmp_path, command_for, crashes=False)
