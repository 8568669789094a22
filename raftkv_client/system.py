"""The client's system calls that differ between Linux, macOS and Windows.

Most are chosen by what Python offers at that moment, because eventlet removes calls on Linux too.
"""

from __future__ import annotations

import _socket
import errno
import io
import os
import select
import socket
import sys
import time
from collections.abc import Callable, Collection
from functools import partial
from typing import Final

__all__ = [
    "CONNECTING",
    "IS_LINUX",
    "at_fork",
    "clock",
    "connected",
    "error_of_socket",
    "input_probe",
    "shut_down",
    "use_utf8",
]

IS_LINUX: Final[bool] = sys.platform == "linux"
CONNECTING: Final = (0, errno.EWOULDBLOCK if sys.platform == "win32" else errno.EINPROGRESS)
"""The return codes of `connect_ex` on a non-blocking socket that indicate no failure."""

clock: Callable[[], float] = time.monotonic
"""A clock in seconds. It keeps running while the machine is suspended, if the system supports that."""
if sys.platform != "win32" and hasattr(time, "clock_gettime"):
    clock = partial(time.clock_gettime, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def at_fork(in_child: Callable[[], None]) -> None:
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=in_child)


def input_probe(sock: socket.socket) -> Callable[[], object]:
    """Return a function whose result is true if data or the end of the connection has arrived. It does not wait."""
    # `select()` fails for file descriptors from 1,024 on, so `poll` is preferred.
    if sys.platform != "win32" and hasattr(select, "poll"):
        poll = select.poll()
        poll.register(sock, select.POLLIN)
        return partial(poll.poll, 0)
    return lambda: select.select([sock], [], [], 0)[0]


def connected(descriptors: Collection[int], wait_s: float) -> Collection[int]:
    """Wait until some of these sockets have connected or failed to, and return them."""
    if sys.platform != "win32" and hasattr(select, "poll"):
        poll = select.poll()
        for number in descriptors:
            poll.register(number, select.POLLOUT)
        return [number for number, _events in poll.poll(wait_s * 1_000)]
    if not descriptors:
        return ()
    _, writable, failed = select.select([], [*descriptors], [*descriptors], wait_s)
    return {*writable, *failed}


def error_of_socket(code: int) -> OSError:
    describe: Callable[[int], str] = os.strerror
    if sys.platform == "win32":
        import ctypes  # noqa: PLC0415 - only failures pay for the import

        describe = ctypes.FormatError
    return OSError(code, describe(code))


def shut_down(sock: socket.socket) -> None:
    """End a connection that another thread may be using. Raises OSError."""
    # A TLS socket's own method is not thread-safe. gevent may have replaced `socket.socket` since `sock` was made.
    if _socket.socket in type(sock).__mro__:
        _socket.socket.shutdown(sock, socket.SHUT_RDWR)
    else:
        sock.shutdown(socket.SHUT_RDWR)


def use_utf8() -> None:
    """Switch standard output and error to UTF-8 and LF on Windows, so that any key is printed unchanged."""
    if sys.platform == "win32":
        for stream in (sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper):
                stream.reconfigure(encoding="utf-8", errors=stream.errors, newline="\n")
