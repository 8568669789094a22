"""Sends messages to systemd, and lets its watchdog watch the supervisor."""

from __future__ import annotations

import faulthandler
import os
import socket
from contextlib import suppress
from typing import Final

__all__ = ["NOTIFY_SOCKET", "feed_watchdog", "notify"]

NOTIFY_SOCKET: Final = "NOTIFY_SOCKET"
"""systemd's variable. Of the children, only the node gets it: gunicorn would report a start before any worker
serves."""


def notify(message: str, flags: int = 0) -> None:
    """Send a message to systemd's notification socket (sd_notify). Raises OSError."""
    path = os.environ[NOTIFY_SOCKET]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.sendto(message.encode(), flags, f"\0{path[1:]}" if path.startswith("@") else path)


def feed_watchdog(*, is_wanted: bool) -> None:
    """Ping systemd's watchdog if the unit has `WatchdogSec`, or disable it unless `is_wanted`. Never blocks."""
    if os.environ.get("WATCHDOG_USEC") and os.environ.get(NOTIFY_SOCKET):
        if not faulthandler.is_enabled():
            # systemd kills a hung process with SIGABRT, on which faulthandler logs the stack.
            faulthandler.enable()
        # If systemd is busy or restarting, the next ping follows in a second.
        with suppress(OSError):
            notify("WATCHDOG=1" if is_wanted else "WATCHDOG_USEC=0", socket.MSG_DONTWAIT)
