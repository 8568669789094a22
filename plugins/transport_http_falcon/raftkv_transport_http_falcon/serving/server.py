"""Embeds gunicorn: its master binds the listeners and keeps the workers running.

gunicorn's environment variables have no effect (`gunicorn_environment.py`). Nothing is preloaded, because each worker
opens the storage and connects to the node itself.
"""

from __future__ import annotations

import atexit
import logging
import math
import os
import socket
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NoReturn

import msgspec

from raftkv_core.config import Config
from raftkv_server.frontend.connections import allow_files, hold_files
from raftkv_server.frontend.worker import (
    beat,
    configure_logging,
    die_with_parent,
    keep_logging,
    node_registry,
    start_heartbeat,
    temporary_places,
    wait_for_node,
)
from raftkv_transport_http_falcon.api.handler_context import Service
from raftkv_transport_http_falcon.metrics import Counters
from raftkv_transport_http_falcon.plugin import HttpSettings
from raftkv_transport_http_falcon.serving.app import Connect, Site
from raftkv_transport_http_falcon.serving.gunicorn_config import (
    find_ignored_settings,
    merge_settings,
    read_gunicorn_config,
)
from raftkv_transport_http_falcon.serving.gunicorn_environment import (
    hide_default_variables,
    remove_inheritance_variables,
)
from raftkv_transport_http_falcon.serving.plugin_routes import find_routes
from raftkv_transport_http_falcon.serving.routes import route_labels
from raftkv_transport_http_falcon.serving.socket_assignment import adjust, choose, listen

with hide_default_variables():
    from gunicorn.app.base import BaseApplication  # type: ignore[import-untyped]
    from gunicorn.arbiter import Arbiter  # type: ignore[import-untyped]
    from gunicorn.glogging import Logger  # type: ignore[import-untyped]

    from raftkv_transport_http_falcon.serving.worker import HttpWorker

__all__ = ["HttpServer", "serve"]

_BOOT_FAILURES: Final = (Arbiter.WORKER_BOOT_ERROR, Arbiter.APP_LOAD_ERROR)
_BOOT_RETRY_S: Final = 1.0

_logger = logging.getLogger("raftkv.http")


class HttpServer(BaseApplication):  # type: ignore[misc]  # gunicorn is not typed
    """Gives gunicorn its configuration and, in each worker, the application."""

    def __init__(
        self,
        config: Config,
        settings: HttpSettings,
        connect: Connect,
        sockets: Sequence[socket.socket],
        from_file: Mapping[str, Any],
    ) -> None:
        """Configure gunicorn to serve on the listening `sockets`, which it takes over.

        `from_file` holds the user's gunicorn settings, from `read_gunicorn_config`.
        """
        self.config = config
        self.settings = settings
        added_paths = [route.path for _, route in find_routes(node_registry(config.disabled))]
        self.counters = Counters(route_labels(added_paths), settings.worker_count)
        self._from_file = from_file
        self._connect = connect
        self._descriptors = [each.detach() for each in sockets]
        super().__init__()

    def load_config(self) -> None:
        settings = self.settings
        chosen = {
            "bind": [f"fd://{descriptor}" for descriptor in self._descriptors],
            "workers": settings.worker_count,
            "worker_class": HttpWorker,
            "worker_tmp_dir": next(iter(self._temporary_directories()), None),
            # The supervisor kills hung workers. gunicorn's timeout would also kill slow ones.
            "timeout": 0,
            "graceful_timeout": math.ceil(settings.graceful_timeout_s),
            "forwarded_allow_ips": "",
            "preload_app": False,
            "reuse_port": False,
            "control_socket_disable": True,
            "proc_name": f"raftkv-http {self.config.node.id}",
            "logger_class": _Logger,
            "loglevel": self.config.logging.level,
            "when_ready": self._log_listeners,
            "pre_fork": self._before_fork,
            "post_fork": _after_fork,
            "child_exit": self._after_exit,
            "nworkers_changed": self._before_count,
        }
        for name, value in merge_settings(chosen, self._from_file).items():
            self.cfg.set(name, value)

    def _temporary_directories(self) -> list[str]:
        """Directories for the file that gunicorn makes for each worker: in memory, if possible."""
        memory = ["/dev/shm"] if os.access("/dev/shm", os.W_OK) else []  # noqa: S108
        return memory + temporary_places(Path(self.config.node.data_dir))

    def load(self) -> Site:
        return Site(Service(self.config, self.settings, self.counters), self._connect)

    def _log_listeners(self, arbiter: Arbiter) -> None:
        urls = ", ".join(dict.fromkeys(map(str, arbiter.LISTENERS)))
        _logger.info("listening at %s", urls.replace("http:", "https:") if self.settings.tls_cert_file else urls)

    def _before_count(self, arbiter: Arbiter, count: int, _before: int | None) -> None:
        """Adjust the sockets to a new number of workers, after SIGTTIN, SIGTTOU or SIGHUP."""
        # A single worker's socket was bound without SO_REUSEPORT, and cannot get a second one.
        if arbiter.LISTENERS and self.settings.worker_count > 1:
            clients, management = self._split(arbiter.LISTENERS)
            adjust(clients, count, _sockets_in_use(arbiter, count))
            arbiter.LISTENERS[:] = [*clients, *management]

    def _split(self, listeners: list[Any]) -> tuple[list[Any], list[Any]]:
        """Split the listening sockets into those for clients and the management socket, which is last if present."""
        if self.settings.management_bind:
            return listeners[:-1], listeners[-1:]
        return listeners[:], []

    def _before_fork(self, arbiter: Arbiter, worker: HttpWorker) -> None:
        worker.slot = self.counters.acquire(worker.age)
        clients, management = self._split(arbiter.LISTENERS)
        worker.sockets = [choose(clients, _sockets_in_use(arbiter, arbiter.num_workers - 1)), *management]

    def _after_exit(self, arbiter: Arbiter, worker: HttpWorker) -> None:
        self.counters.release(worker.slot)
        # A stop closes the listeners first, and a reload starts the new workers first.
        is_unexpected = arbiter.LISTENERS and len(arbiter.WORKERS) < arbiter.num_workers
        if is_unexpected:
            _logger.error("an HTTP worker exited", extra={"check": "crashes"})


class _Master(Arbiter):  # type: ignore[misc]  # gunicorn is not typed
    """gunicorn's master, extended to send heartbeats and reload the TLS and token files that new workers inherit."""

    def __init__(self, server: HttpServer, refresh: Callable[[], object]) -> None:
        self._refresh = refresh
        super().__init__(server)

    def manage_workers(self) -> None:
        """Replace missing workers. gunicorn calls this every second."""
        beat()
        self._refresh()
        super().manage_workers()

    def handle_usr2(self) -> None:
        """Ignore SIGUSR2, on which gunicorn would start a second master unknown to the supervisor."""
        _logger.warning("SIGUSR2 is ignored; to upgrade, restart the node")


def _sockets_in_use(arbiter: Arbiter, count: int) -> list[Any]:
    """The clients' sockets of the newest `count` workers. If there are more, gunicorn is stopping the oldest."""
    ages = sorted(arbiter.WORKERS.values(), key=lambda worker: worker.age, reverse=True)
    return [worker.sockets[0] for worker in ages[:count]]


class _Logger(Logger):  # type: ignore[misc]  # gunicorn is not typed
    """A gunicorn logger that leaves formatting and output to `raftkv_server.process.structured_logging`."""

    def setup(self, cfg: Any) -> None:
        super().setup(cfg)
        self.error_log.handlers.clear()
        self.error_log.propagate = True

    def debug(self, msg: object, *arguments: object, **options: Any) -> None:
        """Attribute the record to the caller, so that a hook's message is not dropped like gunicorn's own."""
        options.setdefault("stacklevel", 2)
        self.error_log.debug(msg, *arguments, **options)

    def info(self, msg: object, *arguments: object, **options: Any) -> None:
        """Log a hook's message. gunicorn logs each of its own steps here too, which only the level `debug` shows."""
        caller = sys._getframe(1).f_globals.get("__name__", "")
        if self.loglevel == logging.DEBUG or not caller.startswith("gunicorn."):
            super().info(msg, *arguments, **options)


def _after_fork(arbiter: Arbiter, worker: HttpWorker) -> None:
    die_with_parent(worker.ppid)
    start_heartbeat("worker of http", is_worker=True)
    for other in arbiter.LISTENERS:
        if other not in worker.sockets:
            other.close()


def serve(config: Config, connect: Connect) -> int:
    """Wait for the node, then run gunicorn until it is stopped, and return the exit status.

    `connect` is called in each worker. Raises ConfigError before binding anything.
    """
    remove_inheritance_variables()
    keep_logging()
    configure_logging(config.logging, node=config.node.id, process="http")
    table = next(selected.settings for selected in config.transports if selected.name == "http")
    settings = msgspec.convert(table, HttpSettings)
    refresh = hold_files(settings, [settings.token_file, settings.join_token_file])
    from_file = read_gunicorn_config(settings.gunicorn_config_file)
    for warning in find_ignored_settings(from_file):
        _logger.warning(warning)

    wait_for_node()
    start_heartbeat("transport http")
    settings.fit_to_cpu_limit()
    settings.connections_max = allow_files(settings.connections_max)
    sockets = listen(settings)
    server = HttpServer(config, settings, connect, sockets, from_file)
    return _run_master(_Master(server, refresh), settings)


def _run_master(master: _Master, settings: HttpSettings) -> int:
    """Run gunicorn, and return the exit status. Its forked workers also end here, by raising SystemExit."""
    master_pid = os.getpid()
    try:
        master.run()
    except SystemExit as system_exit:
        code = system_exit.code if isinstance(system_exit.code, int) else 1
        if code not in _BOOT_FAILURES:
            return code
        is_worker = os.getpid() != master_pid
        if is_worker:
            _exit_failed_worker(code, is_replacement=master.worker_age > settings.worker_count)
        # The node's supervisor would mistake gunicorn's status 3 for a refused data directory.
        return 1

    return 0


def _exit_failed_worker(code: int, *, is_replacement: bool) -> NoReturn:
    """Exit a worker that failed to boot, with a status that tells gunicorn whether to try again.

    A boot failure stops gunicorn's master, and with it the node, which is right at startup. Later, a plugin's
    transient failure must not cost the cluster a member, so the master forks again after a backoff.
    """
    if is_replacement:
        time.sleep(_BOOT_RETRY_S)
    # The exit handlers write the queued log lines, which name the cause.
    atexit._run_exitfuncs()
    # A normal exit would wait for threads that plugins have started.
    os._exit(1 if is_replacement else code)
