"""A transport's listening sockets, created by its first process before it forks, and the limit of open files.

Workers must not share a socket: the first one to wake accepts all waiting connections (64 to 0 was measured). Each
worker therefore has its own socket, and the kernel distributes connections (SO_REUSEPORT). The first process keeps
all sockets open, so that connections wait instead of being reset while a worker is replaced.
"""

from __future__ import annotations

import errno
import logging
import os
import socket
from contextlib import ExitStack
from typing import Any, Final

from raftkv_core.addresses import Address
from raftkv_core.errors import ConfigError

__all__ = ["allow_files", "listen", "listen_again"]

BACKLOG: Final = 2_048
OTHER_FILES: Final = 128
"""File descriptors that a worker needs besides its connections."""

_logger = logging.getLogger("raftkv.transport")


def listen(name: str, bind: str, count: int = 1) -> list[socket.socket]:
    """Create `count` listening sockets for the address `bind`, one for each worker.

    Raises ConfigError, which mentions the option `name`, if the address is in use or unavailable.
    """
    address = Address.parse(bind)
    host = "0.0.0.0" if address.host in {"", "*"} else address.host  # noqa: S104 - requested by the configuration
    try:
        resolved = socket.getaddrinfo(host, address.port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        family, _, _, _, socket_address = resolved[0]
        if count == 1:
            return [socket.create_server(socket_address[:2], family=family, backlog=BACKLOG)]

        free_address = _probe_address(family, socket_address)
        with ExitStack() as close_on_error:
            sockets = [close_on_error.enter_context(_listen_reusing_port(family, free_address)) for _ in range(count)]
            close_on_error.pop_all()
        return sockets
    except OSError as error:
        raise ConfigError(f"{name} = {bind!r}: {_describe_bind_error(error)}") from error


def _probe_address(family: int, address: tuple[Any, ...]) -> tuple[Any, ...]:
    """Bind `address` briefly without SO_REUSEPORT, and return it with its actual port. Raises OSError if it is taken.

    With SO_REUSEPORT, a second node could share the port unnoticed. The probe must not listen, because closing it
    would reset the clients that have connected.
    """
    with socket.socket(family) as probe:
        # These are the options that `socket.create_server` sets.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        probe.bind(address[:2])
        bound_address: tuple[Any, ...] = probe.getsockname()
        return bound_address


def _describe_bind_error(error: OSError) -> str:
    hint = "; another process listens there, choose another port" if error.errno == errno.EADDRINUSE else ""
    reason = error.strerror if isinstance(error, socket.gaierror) else os.strerror(error.errno or 0)
    return f"{reason}{hint}"


def listen_again(other: socket.socket) -> socket.socket:
    """Create another socket for the address of `other`, which must use SO_REUSEPORT."""
    return _listen_reusing_port(other.family, other.getsockname())


def _listen_reusing_port(family: int, at: tuple[str, int]) -> socket.socket:
    return socket.create_server(at[:2], family=family, backlog=BACKLOG, reuse_port=True)


def allow_files(connections: int) -> int:
    """Raise this process's limit of open files; return how many connections it allows."""
    import resource  # noqa: PLC0415 - Windows lacks it, and has no workers

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = connections + OTHER_FILES
    if soft != resource.RLIM_INFINITY and soft < wanted:
        soft = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))

    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return connections
    fitting = max(1, soft - OTHER_FILES)
    _logger.warning(
        "connections_max lowered to %d from %d: the limit of open files is %d (ulimit -n)", fitting, connections, soft
    )
    return fitting
