"""Waits until the node's listen addresses are assigned to this host, whose network may come up after the node.

A mistyped address looks the same, so the wait is logged repeatedly.
"""

from __future__ import annotations

import errno
import socket
import time
from collections.abc import Iterator
from typing import Final, NamedTuple

from raftkv_core.addresses import Address
from raftkv_core.config import Config
from raftkv_core.config.checks import capabilities, listeners
from raftkv_core.registry import Registry
from raftkv_server.process.launch_commands import LogFunction
from raftkv_server.process.signals import Signals

__all__ = ["Bound", "bind_error", "bound", "missing_addresses", "wait_for_addresses"]

CHECK_INTERVAL_S: Final = 0.5
LOG_INTERVAL_S: Final = 10.0


class Bound(NamedTuple):
    """One address that a node listens on."""

    transport: str
    """The transport's name; empty for the consensus engine."""
    what: str
    """The listener's name, or `raft`."""
    bind: str

    @property
    def address(self) -> Address:
        return Address.parse(self.bind)


def bound(config: Config, registry: Registry) -> list[Bound]:
    """Return all addresses that the node listens on, client listeners first."""
    found = [Bound(transport, listener.name, listener.bind) for transport, listener in listeners(config, registry)]
    if "replicated" in capabilities(config, registry):
        found.append(Bound("", "raft", config.node.raft_bind))
    return found


def bind_error(address: Address) -> OSError | None:
    """Return the error that binding the address causes now, or None."""
    with socket.socket(socket.AF_INET6 if ":" in address.host else socket.AF_INET, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(address)
        except OSError as error:
            return error
    return None


def wait_for_addresses(config: Config, registry: Registry, log: LogFunction) -> bool:
    """Wait until all listen addresses are assigned to this host. Returns False if a stop signal arrives first."""
    log_at = 0.0
    with Signals(reloads=True) as signals:
        while (missing := next(missing_addresses(config, registry), None)) and not signals.stops:
            now = time.monotonic()
            if now >= log_at:
                log("warning", "waiting for a bind address that this machine does not have", address=missing)
                log_at = now + LOG_INTERVAL_S
            signals.wait(until=now + CHECK_INTERVAL_S)
        return not signals.stops


def missing_addresses(config: Config, registry: Registry) -> Iterator[str]:
    """Yield each listen address whose IP is not assigned to this host, with the setting that names it.

    Other problems, such as a port in use, are reported later, when the address is really bound.
    """
    for transport, listener, bind in bound(config, registry):
        address = Address.parse(bind)
        is_unix_socket = address.port == -1
        if is_unix_socket or address.is_wildcard:
            continue
        any_free_port = 0
        error = bind_error(Address(address.host, any_free_port))
        if error is not None and error.errno == errno.EADDRNOTAVAIL:
            setting = f"transport.{transport}, {listener}" if transport else "node.raft_bind"
            yield f"{bind} ({setting})"
