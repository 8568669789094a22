"""gunicorn's worker: an event loop that serves our own connections until a signal stops it."""

from __future__ import annotations

import asyncio
import logging
import math
import signal
import sys
from typing import Any

import uvloop
from gunicorn.arbiter import Arbiter  # type: ignore[import-untyped]
from gunicorn.workers.base import Worker  # type: ignore[import-untyped]

from raftkv_server.frontend.worker import node_registry, tune_gc
from raftkv_transport_http_falcon.connections.manager import ConnectionManager
from raftkv_transport_http_falcon.serving.app import Site
from raftkv_transport_http_falcon.serving.middleware_loading import make_middleware
from raftkv_transport_http_falcon.serving.old_cluster_fencing import announce
from raftkv_transport_http_falcon.serving.plugin_routes import add_routes

__all__ = ["HttpWorker"]

_logger = logging.getLogger("raftkv.http")


class HttpWorker(Worker):  # type: ignore[misc]  # gunicorn is not typed
    """A gunicorn worker process that serves the HTTP API on uvloop."""

    sockets: list[Any]
    """The socket for clients and, if there is one, the management listener's. Set before the fork."""
    slot = 0
    """Index of the worker's counter array in shared memory. Set before the fork."""

    def init_signals(self) -> None:
        super().init_signals()
        signal.signal(signal.SIGUSR2, signal.SIG_IGN)  # gunicorn has restored the default, which kills

    def run(self) -> None:
        """Serve until the worker is stopped. Runs in the worker process."""
        uvloop.run(self._serve(self.wsgi))

    async def _serve(self, site: Site) -> None:
        """Open the site, serve until a stop signal, and then let the running requests finish."""
        stop = asyncio.Event()
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT):
            asyncio.get_running_loop().add_signal_handler(number, self._on_stop_signal, number, stop)

        try:
            config = site.service.config
            await site.open(list(make_middleware(config, node_registry(config.disabled)).values()))
        except Exception:
            _logger.exception("an HTTP worker process failed to start")
            sys.exit(Arbiter.WORKER_BOOT_ERROR)

        add_routes(site.data.router, site.service)
        tune_gc()
        manager = self._manager(site)
        manager.start([getattr(each, "sock", each) for each in self.sockets])  # gunicorn wraps those it made
        announcing = asyncio.ensure_future(announce(site.service.node, manager))
        if self.alive:  # false if gunicorn's handler received a stop signal before ours was installed
            await stop.wait()

        await manager.stop(max(1, math.ceil(self.app.settings.graceful_timeout_s) - 1))  # before gunicorn kills it
        announcing.cancel()
        await site.close()

    def _on_stop_signal(self, number: int, stop: asyncio.Event) -> None:
        stop.set()
        if number != signal.SIGTERM:
            self.cfg.worker_int(self)

    def _manager(self, site: Site) -> ConnectionManager:
        server = self.app
        management = None
        if site.management is not None:
            host, port = self.sockets[-1].getsockname()[:2]
            management = (site.management, (host, port))
        metrics = server.counters.of(self.slot)
        return ConnectionManager(site.data, management, server.settings, metrics, node_id=server.config.node.id)
