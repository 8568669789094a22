"""Free ports for tests, different in every test process on this machine."""

from __future__ import annotations

import fcntl
import os
import random
import socket
import tempfile
from collections.abc import Iterable
from functools import cache
from itertools import chain
from pathlib import Path

FIRST, END = 10_000, 32_000
"""Below the range that the system uses for outgoing connections and port 0, which could otherwise take a port before
the test binds it."""

_drawn: set[int] = set()


def free_ports(count: int) -> list[int]:
    """Return ports on which nothing listens on loopback. They are reserved for this process until it ends."""
    ports: list[int] = []
    for _ in range(count):
        port = next((port for port in _from_anywhere(range(FIRST, END)) if _take([port])), None)
        assert port is not None, f"of the ports {FIRST} to {END - 1}, fewer than {count} are free"
        ports.append(port)
    return ports


def free_block(offsets: Iterable[int]) -> int:
    """Return a port such that the ports at all `offsets` from it are free and reserved, as with `free_ports`."""
    apart = list(offsets)
    bases = range(FIRST - min(apart), END - max(apart))
    for base in _from_anywhere(bases):
        if _take([base + offset for offset in apart]):
            return base
    raise AssertionError(f"among the ports {FIRST} to {END - 1}, no block of {len(apart)} is free")


def free_http_port(nodes: int) -> int:
    """Reserve all ports for a cluster of `nodes` nodes, and return the value for `raftkv up --http-port`.

    That option shifts each node's three ports, by default from 8080, 6000 and 8088 upwards, by the same amount.
    """
    return free_block(port + node - 8080 for port in (8080, 6000, 8088) for node in range(nodes))


def _from_anywhere(ports: range) -> Iterable[int]:
    """Iterate over all ports, wrapping around from a random start. Shuffling would take longer than most tests."""
    first = random.SystemRandom().randint(0, len(ports))
    return chain(ports[first:], ports[:first])


def _take(ports: list[int]) -> bool:
    """Reserve all of these ports for this process, and return False if any is taken.

    On failure, some may stay locked, which only makes them unavailable.
    """
    if _drawn.intersection(ports) or not all(_reserved(port) and _free(port) for port in ports):
        return False
    _drawn.update(ports)
    return True


def _reserved(port: int) -> bool:
    """Lock the byte that stands for `port`; the system unlocks it when this process ends."""
    try:
        fcntl.lockf(_reservations(), fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
    except OSError:
        return False
    return True


@cache
def _reservations() -> int:
    """Open the lock file. It is never closed, because that would release all locks."""
    name = Path(tempfile.gettempdir()) / f"raftkv-test-ports-{os.getuid()}"
    return os.open(name, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)


def _free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
