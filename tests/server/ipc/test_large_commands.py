"""Large commands do not fill the node's socket ahead of small ones."""

from __future__ import annotations

import asyncio
from pathlib import Path

from raftkv_server.ipc.client import NodeClient


class SlowSocket:
    """Is full after each write."""

    def __init__(self):
        self.writable, self.sent = True, []

    def has_ended(self):
        return False

    def flush(self, *messages):
        self.writable = False
        self.sent += [command[:1] for message in messages for command in message.commands]

    def close(self):
        self.writable = False


def test_lease_renewal_overtakes_queued_large_puts(monkeypatch):
    """A hundred large puts would delay the renewal for seconds. The puts all follow, in their order."""

    async def work():
        client, socket = NodeClient(Path, "node1", pending_max=10, timeout_s=300), SlowSocket()
        client._protocol = socket
        monkeypatch.setattr(type(client._pause_detector), "check", lambda _self: 1.0)
        commands = [b"a" * (1 << 20), b"b" * (1 << 20), b"c" * (1 << 20), b"renewal"]
        tasks = [asyncio.ensure_future(client.propose(each)) for each in commands]
        await asyncio.sleep(0)
        for _ in range(3):
            socket.writable = True
            client.flush()
        await client.close()
        await asyncio.gather(*tasks, return_exceptions=True)
        return socket.sent

    assert asyncio.run(work()) == [b"a", b"r", b"b", b"c"]
