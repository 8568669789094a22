"""gunicorn's worker: uvicorn's server around our own connections."""

from __future__ import annotations

import asyncio
import logging
import math
import signal
import socket
import sys
from types import FrameType
from typing import Any, Final

import uvloop
from gunicorn.arbiter import Arbiter  # type: ignore[import-untyped]
from uvicorn import Config, Server
from uvicorn_worker import UvicornWorker  # type: ignore[import-untyped]

from raftkv_transport_http_falcon.connections.manager import ConnectionManager
from raftkv_transport_http_falcon.serving.app import Site

__all__ = ["HttpWorker"]

TICK_S: Final = 1.0
"""Between two renewals of the header `Date` and of the sign of life for gunicorn."""


class _Server(Server):
    """uvicorn's server without sockets of its own."""

    def __init__(self, config: Config, manager: ConnectionManager) -> None:
        super().__init__(config)
        self._manager = manager
        self._signalled: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        await super().startup([])
        if self.started:
            self._manager.start(self.server_state, sockets or [])

    async def main_loop(self) -> None:
        """Wait for the signal to stop. uvicorn's own loop looks for it ten times a second."""
        while not await self.on_tick(0):
            await asyncio.wait([self._signalled], timeout=TICK_S)

    def handle_exit(self, sig: int, frame: FrameType | None) -> None:
        super().handle_exit(sig, frame)
        self._signalled.get_loop().call_soon_threadsafe(self._signalled.cancel)  # unlike a result, it may be repeated

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        await self._manager.acceptor.stop()
        await super().shutdown(sockets)


class HttpWorker(UvicornWorker):  # type: ignore[misc]  # uvicorn-worker is not typed
    """A worker process. It sets everything that uvicorn would otherwise read from the environment."""

    sockets: list[Any]
    """The socket for clients and, if there is one, the management listener's. Set before the fork."""
    slot = 0
    """The number of its array of counters. Set before the fork."""

    def __init__(self, age: int, ppid: int, sockets: Any, app: Any, *others: Any) -> None:
        graceful_s = max(1, math.ceil(app.settings.graceful_timeout_s) - 1)  # ends before gunicorn kills the worker
        self.CONFIG_KWARGS = {
            "ws": "none",
            "lifespan": "on",
            "interface": "asgi3",
            "access_log": False,
            "proxy_headers": False,
            "server_header": False,
            "workers": 1,
            "timeout_graceful_shutdown": graceful_s,
        }
        super().__init__(age, ppid, sockets, app, *others)
        log = logging.getLogger("uvicorn.error")
        log.propagate = True
        log.setLevel(logging.WARNING)

    def run(self) -> None:
        """Serve until the worker is stopped. Runs in the worker process."""
        uvloop.run(self._serve_site())

    async def _serve_site(self) -> None:
        server = self.app
        site: Site = self.wsgi
        management = None
        if site.management is not None:
            host, port = self.sockets[-1].getsockname()[:2]
            management = (site.management, (host, port))
        manager = ConnectionManager(
            site.data,
            management,
            server.settings,
            server.counters.of(self.slot),
            node_id=server.config.node.id,
        )
        self.config.app = site
        asyncio.get_running_loop().add_signal_handler(signal.SIGQUIT, self.handle_exit, signal.SIGQUIT, None)
        uvicorn = _Server(self.config, manager)
        await uvicorn.serve([getattr(each, "sock", each) for each in self.sockets])  # gunicorn wraps those it made
        if not uvicorn.started:
            sys.exit(Arbiter.WORKER_BOOT_ERROR)
