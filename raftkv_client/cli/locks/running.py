"""Runs the user's command for `raftkv lock`, `lease` and `watch`, with the terminal, signals and exit status that it
would have in a shell. `reaper.py` runs in between, and ends all processes that the command started."""

from __future__ import annotations

import math
import os
import select
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import IO, Final

from raftkv_client.cli.locks import reaper
from raftkv_client.client import Flag
from raftkv_client.errors import InvalidRequest, Lost

__all__ = ["run"]

_GRACE_S: Final = 30.0
"""Time from SIGTERM to SIGKILL for processes that a stopped command left behind. The lock is held meanwhile."""
_LOST_GRACE_S: Final = 5.0
"""Time from SIGTERM to SIGKILL after the lock is lost."""
_WARNING_PART: Final = 4
"""The command gets SIGTERM when 1/4 of the time to live is left, or `_LOST_GRACE_S` if that is less."""
_POLL_INTERVAL_S: Final = 0.5
_READ_BYTES: Final = 4_096


def run(
    command: Sequence[str],
    environ: Mapping[str, str],
    stdin_data: bytes | None = None,
    *,
    lost: Flag | None = None,
    ttl: float = math.inf,
) -> int:
    """Run a command. Returns its exit status, or 128 plus the number of the signal that ended it.

    By then, all processes that it started have ended. Only a command that ends by itself may leave processes behind,
    in sessions of their own, as daemons do. Raises InvalidRequest if it cannot be run, and Lost if it was ended
    because of `lost`.

    environ: variables to add to its environment. stdin_data: its standard input; by default, ours. lost, ttl:
    describe the lock that it needs. All its processes end before the time to live is over.
    """
    has_terminal = _is_in_foreground()
    ours, theirs = socket.socketpair()
    with ours, _signals(ours):
        with theirs:
            options = [str(theirs.fileno()), str(_GRACE_S), str(has_terminal)]
            blocked = signal.pthread_sigmask(signal.SIG_BLOCK, reaper.PASSED_ON)
            try:
                process = subprocess.Popen(  # noqa: S603 - runs the user's own command
                    [sys.executable, "-I", "-S", reaper.__file__, *options, *command],
                    env={**os.environ, **environ},
                    stdin=None if stdin_data is None else subprocess.PIPE,
                    pass_fds=[theirs.fileno()],
                    start_new_session=not has_terminal,  # so that signals reach all of it; not possible at a terminal
                )
            except (OSError, ValueError) as error:  # ValueError: a zero byte in an argument
                raise InvalidRequest(f"{command[0]} cannot be run: {error}") from error
            finally:
                signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
        try:
            if process.stdin is not None:
                threading.Thread(target=_write_stdin, args=(process.stdin, stdin_data), daemon=True).start()
            was_lost = lost is not None and _end_with(lost, ttl, ours)
            complaint = _read_all(ours)
        finally:
            ours.close()  # makes the reaper end all processes, if there was an error
            status = process.wait()
    if complaint:
        raise InvalidRequest(f"{command[0]} cannot be run: {complaint.decode()}")
    if was_lost:
        raise Lost("the command was ended because its lock could not be renewed")
    return 128 - status if status < 0 else status


def _write_stdin(stdin: IO[bytes], stdin_data: bytes | None) -> None:
    """Write the command's standard input, which it may leave unread."""
    with suppress(BrokenPipeError), stdin:
        stdin.write(stdin_data or b"")


def _end_with(lost: Flag, ttl: float, reaping: socket.socket) -> bool:
    """Wait until the command ends or the lock is lost, and then end the command. Returns whether the lock was
    lost."""
    warning_s = min(_LOST_GRACE_S, ttl / _WARNING_PART)
    while (left_s := lost.left) > warning_s and not lost:
        if _can_read(reaping, min(_POLL_INTERVAL_S, left_s - warning_s)):
            return False
    # If the claim was removed, the next holder may have started already, so the usual grace time does no more harm.
    grace_s = _LOST_GRACE_S if left_s == -math.inf else max(0.0, left_s)
    for number, wait_s in ((reaper.END_ALL, grace_s), (signal.SIGKILL, 0.0)):
        with suppress(OSError):  # it has just ended
            reaping.send(bytes([number]))
        if _can_read(reaping, wait_s):
            break
    return True


def _can_read(reaping: socket.socket, wait_s: float | None) -> bool:
    return bool(select.select([reaping], [], [], wait_s)[0])


def _read_all(reaping: socket.socket) -> bytes:
    """Read until the reaper ends. It only writes something if the command cannot be run: the reason."""
    reason = b""
    with suppress(ConnectionResetError):  # it ended before it read all signals
        while _can_read(reaping, None) and (part := reaping.recv(_READ_BYTES)):
            reason += part
    return reason


@contextmanager
def _signals(reaping: socket.socket) -> Iterator[None]:
    """While the block runs, Python forwards the number of each signal to the reaper, whichever thread gets it.
    Ignored signals stay ignored, for example under nohup."""
    reaping.setblocking(False)
    woken = signal.set_wakeup_fd(reaping.fileno(), warn_on_full_buffer=False)
    heard = [number for number in reaper.PASSED_ON if signal.getsignal(number) not in (signal.SIG_IGN, None)]
    before = {number: signal.signal(number, lambda _number, _frame: None) for number in heard}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
        signal.set_wakeup_fd(woken)


def _is_in_foreground() -> bool:
    """Whether this process is in the terminal's foreground, and gets Ctrl-C."""
    try:
        terminal = os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY)
    except OSError:
        return False
    try:
        return os.tcgetpgrp(terminal) == os.getpgrp()
    finally:
        os.close(terminal)
