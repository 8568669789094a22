"""Polls a node's status over its node socket, without blocking. That socket exists whatever transports are
configured.

`raftkv up` supervises all nodes in one thread, which a stopped node must not hold up. The client of the node socket
needs an event loop, so this module runs one, briefly, whenever `step` is called.
"""

from __future__ import annotations

import asyncio
from selectors import EpollSelector
from typing import Any, Final

from raftkv_core.errors import RequestError
from raftkv_server.ipc.calls import StatusCall
from raftkv_server.ipc.client import NodeClient
from raftkv_server.process.datadir import Layout

__all__ = ["StatusProbe"]

ANSWER_S: Final = 60.0
"""Status request timeout.

It is long, because a suspended node responds once it resumes, and an exit is detected anyway.
"""
ITERATIONS: Final = 10
"""Iterations of the loop per `step`: more than a response needs to reach its waiter."""


class StatusProbe:
    """Polls one node for as long as it runs. Use a new probe after a restart, because it connects sooner."""

    def __init__(self, layout: Layout, node_id: str) -> None:
        selector = EpollSelector()
        self.descriptor: Final = selector.fileno()
        """Call `step` when this descriptor is readable."""
        self._loop = asyncio.SelectorEventLoop(selector)
        self._client = self._loop.run_until_complete(_client(layout, node_id))
        self._asking: asyncio.Task[dict[str, Any]] | None = None

    def ask(self) -> None:
        """Request the status, unless a request is already pending."""
        if self._asking is None:
            self._asking = self._loop.create_task(self._client.call(StatusCall(), ANSWER_S))

    def step(self) -> dict[str, Any] | None:
        """Send and receive without blocking. Return the status if a new one has arrived."""
        self._loop.run_until_complete(_iterate())
        if self._asking is None or not self._asking.done():
            return None
        asked = self._asking
        self._asking = None
        try:
            return asked.result()
        except RequestError:  # the next poll retries
            return None

    def close(self) -> None:
        self._loop.run_until_complete(self._client.close())
        self.step()
        self._loop.close()


async def _client(layout: Layout, node_id: str) -> NodeClient:
    client = NodeClient(layout.node_socket, node_id, pending_max=1)
    await client.start(wait_s=0.0)
    return client


async def _iterate() -> None:
    for _ in range(ITERATIONS):
        await asyncio.sleep(0)
