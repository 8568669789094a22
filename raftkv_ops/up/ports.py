"""The ports of a cluster on this machine: checks them before the start, and probes them afterwards."""

from __future__ import annotations

import errno
import socket
from collections.abc import Iterable, Sequence
from itertools import combinations
from typing import Final

from raftkv_core.addresses import Address
from raftkv_core.config import Config
from raftkv_core.errors import ConfigError
from raftkv_core.registry import Registry
from raftkv_ops.up.layout import HTTP_PORT, Node
from raftkv_server.process.address_wait import Bound, bind_error, bound

__all__ = ["accepts", "check", "moved", "url"]

_PORT_COUNT: Final = 65_536
_UNIX_SOCKET_PORT: Final = -1
_ACCEPT_S: Final = 0.2


def check(nodes: Iterable[Node], registry: Registry) -> None:
    """Raise ConfigError if two listeners of the local nodes share a port, or a port is in use."""
    named_listeners = [
        (f"{node.name} ({each.what})", each) for node in nodes for each in bound(node.config, registry)
    ]
    for (first_name, first), (second_name, second) in combinations(named_listeners, 2):
        if first.address.overlaps(second.address):
            raise ConfigError(
                f"{first_name} and {second_name} would both listen on port {first.address.port}; use fewer --nodes, "
                "or change one of the ports in its raftkv.toml, or in the option or variable that sets it"
            )

    for name, listener in named_listeners:
        address = listener.address
        problem = _find_bind_problem(address)
        if problem:
            advice = _advise_moving(listener, [each for _name, each in named_listeners])
            raise ConfigError(
                f"{name} cannot listen on {address.host}:{address.port}: {problem}; stop the process that uses it, "
                f"or {advice}"
            )


def _advise_moving(blocked: Bound, listeners: Sequence[Bound]) -> str:
    """Suggest the option that moves a blocked listener to a free port. etcd's ports move apart from all others."""
    is_etcd = blocked.transport == "etcd"
    free_port = _free_first_port([each for each in listeners if (each.transport == "etcd") == is_etcd])
    ports, option = (
        ("these ports", f"--etcd-port {free_port}") if is_etcd else ("all ports", f"--http-port {free_port}")
    )
    return f'move {ports} with {option}, or with make: make up ARGS="{option}"'


def moved(node: Node, registry: Registry) -> str:
    """Explain why the node listens on other ports than the defaults; "" if it does not."""
    found = [(each.what, each.address.port) for each in bound(node.config, registry) if each.address.port > 0]
    if dict(found).get("http", HTTP_PORT) == HTTP_PORT:
        return ""
    ports = ", ".join(f"{port} ({what})" for what, port in found)
    return (
        f"{node.name} listens on {ports}, as {node.config_file} says (set by an earlier --http-port, or by hand). "
        f"--http-port {HTTP_PORT} moves all ports back to the defaults."
    )


def accepts(address: Address) -> bool:
    """Return whether a local process is listening at the address. Always true for a UNIX socket."""
    if address.port == _UNIX_SOCKET_PORT:
        return True
    try:
        socket.create_connection((_reached_at(address), address.port), _ACCEPT_S).close()
    except OSError:
        return False
    return True


def url(config: Config, listener: Bound) -> str:
    """Return a listener's address as a URL to paste into a browser or client."""
    address = listener.address
    if address.port == _UNIX_SOCKET_PORT:
        return address.host
    settings = next(each.settings for each in config.transports if each.name == listener.transport)
    if listener.transport in {"http", "etcd"}:
        scheme = "https" if settings.get("tls_cert_file") else "http"
    else:
        scheme = listener.transport
    host = _reached_at(address)
    is_ipv6 = ":" in host
    return f"{scheme}://[{host}]:{address.port}" if is_ipv6 else f"{scheme}://{host}:{address.port}"


def _reached_at(address: Address) -> str:
    """Return the host to connect to for a local listen address: loopback for a wildcard, else its own host."""
    if address.is_wildcard:
        return "::1" if ":" in address.host else "127.0.0.1"
    return address.host


def _find_bind_problem(address: Address, offset: int = 0) -> str:
    """Explain why the address cannot be bound after its port is shifted by `offset`, or return ""."""
    if address.port == _UNIX_SOCKET_PORT:
        # An existing socket file proves nothing, because it may be stale.
        return ""
    # Port 0, for which the system chooses a free one, is not shifted.
    port = address.port + offset if address.port else 0
    if port >= _PORT_COUNT:
        return "the port number is out of range"
    error = bind_error(Address(address.host, port))
    if error is None:
        return ""
    return "the port is in use" if error.errno == errno.EADDRINUSE else str(error.strerror)


def _free_first_port(found: Sequence[Bound]) -> int:
    """Suggest a client port for the first node, such that all listeners would be on free ports.

    Tries shifting all ports in steps of 100.
    """
    first = next((each.address.port for each in found if each.what in {"http", "etcd"}), HTTP_PORT)
    for step in range(100, 10_000, 100):
        if not any(_find_bind_problem(each.address, step) for each in found):
            return first + step
    return first + 1_000
