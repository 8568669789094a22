"""Runs the user's command for `raftkv lock`, `lease` and `watch`, with the terminal, signals and exit status that it
would have in a shell. On Linux, `reaper.py` runs in between, and ends all processes that the command started."""

from __future__ import annotations

import math
import os
import select
import shutil
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from typing import IO, Any, Final

from raftkv_client import system
from raftkv_client.cli.locks.terminal import Hangup, find_foreground_group
from raftkv_client.client import Flag
from raftkv_client.errors import InvalidRequest, Lost

if system.IS_LINUX:
    from raftkv_client.cli.locks import reaper

__all__ = ["run"]

_GRACE_S: Final = 30.0
"""Time from SIGTERM to SIGKILL for processes that a stopped command left behind. The lock is held meanwhile."""
_LOST_GRACE_S: Final = 5.0
"""Time from SIGTERM to SIGKILL after the lock is lost."""
_WARNING_PART: Final = 4
"""The command gets SIGTERM when 1/4 of the time to live is left, or `_LOST_GRACE_S` if that is less."""
_POLL_INTERVAL_S: Final = 0.5
_READ_BYTES: Final = 4_096
_WITHOUT_REAPER: Final = (
    "raftkv: on this system, processes that the command starts are neither awaited nor terminated, and the command "
    "keeps running if raftkv is killed\n"
)


def run(
    command: Sequence[str],
    environ: Mapping[str, str],
    stdin_data: bytes | None = None,
    *,
    lost: Flag | None = None,
    ttl: float = math.inf,
    notice_s: float = math.inf,
    on_stop: Callable[[int], None] | None = None,
) -> int:
    """Run a command. Returns its exit status, or 128 plus the number of the signal that killed it.

    By then, all processes that it started have exited. Only a command that exits by itself may leave processes
    behind, in sessions of their own, as daemons do. Raises InvalidRequest if it cannot be run, and Lost if it was
    terminated because of `lost`.

    environ: variables to add to its environment. stdin_data: its standard input; by default, ours. lost, ttl:
    describe the lock that it needs. All its processes end before the time to live is over. notice_s: how long to wait
    for its background jobs before telling the user. on_stop: called with each signal that asks this process to exit;
    the command gets the signal too. SIGHUP counts unless the command survived it with the terminal still open.
    """
    note_stop = on_stop or (lambda _number: None)
    if not system.IS_LINUX:
        return _run_without_reaper(command, environ, stdin_data, lost, ttl, on_stop=note_stop)

    # Only the terminal's foreground process group gets Ctrl-C.
    has_terminal = find_foreground_group() == os.getpgrp()
    ours, theirs = socket.socketpair()
    hangup = Hangup(partial(_report_hangup, ours))
    with ours, closing(hangup), _forwarding_signals(ours, note_stop, hangup):
        with theirs:
            options = [str(theirs.fileno()), str(_GRACE_S), str(notice_s), str(has_terminal)]
            previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, reaper.PASSED_ON)
            try:
                process = _start(
                    command[0],
                    [sys.executable, "-I", "-S", reaper.__file__, *options, *command],
                    environ,
                    stdin_data,
                    pass_fds=[theirs.fileno()],
                    # A new session lets signals reach the whole command, but would cut it off from the terminal.
                    start_new_session=not has_terminal,
                )
            finally:
                signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)

        try:
            terminate = partial(ours.send, bytes([reaper.END_ALL]))
            kill = partial(ours.send, bytes([signal.SIGKILL]))
            was_lost = lost is not None and _terminate_when_lost(lost, ttl, partial(_can_read, ours), terminate, kill)
            report = _read_all(ours)
        finally:
            # If there was an error, closing the socket makes the reaper end all processes.
            ours.close()
            status = process.wait()

    start_error = report.removesuffix(reaper.SURVIVED)
    if start_error:
        raise InvalidRequest(f"{command[0]} cannot be run: {start_error.decode()}")
    if on_stop and hangup.asks_to_exit(has_survived=report == reaper.SURVIVED):
        on_stop(signal.SIGHUP)
    return _exit_status(status, was_lost=was_lost)


def _write_stdin(stdin: IO[bytes], stdin_data: bytes | None) -> None:
    """Write the command's standard input, which it may leave unread."""
    # Any OSError is ignored, because Windows reports a broken pipe as an invalid argument.
    with suppress(OSError), stdin:
        stdin.write(stdin_data or b"")


def _run_without_reaper(
    command: Sequence[str],
    environ: Mapping[str, str],
    stdin_data: bytes | None,
    lost: Flag | None,
    ttl: float,
    *,
    on_stop: Callable[[int], None],
) -> int:
    """Like `run`, for systems other than Linux: only the command's own process is awaited or terminated."""
    if lost is not None:
        sys.stderr.write(_WITHOUT_REAPER)
    process = _start(command[0], [shutil.which(command[0]) or command[0], *command[1:]], environ, stdin_data)

    def has_ended(wait_s: float) -> bool:
        with suppress(subprocess.TimeoutExpired):
            process.wait(wait_s)
        return process.returncode is not None

    def stop(number: int, _frame: object) -> None:
        on_stop(number)
        process.terminate()

    with ExitStack() as undo:
        for number in (signal.SIGINT, signal.SIGTERM):
            undo.callback(signal.signal, number, signal.signal(number, stop))
        was_lost = lost is not None and _terminate_when_lost(lost, ttl, has_ended, process.terminate, process.kill)
        return _exit_status(process.wait(), was_lost=was_lost)


def _start(
    name: str, words: Sequence[str], environ: Mapping[str, str], stdin_data: bytes | None, **options: Any
) -> subprocess.Popen[bytes]:
    """Start a process, and write `stdin_data` to it on a thread. Raises InvalidRequest if it cannot be run."""
    stdin = None if stdin_data is None else subprocess.PIPE
    try:
        process = subprocess.Popen(words, env={**os.environ, **environ}, stdin=stdin, **options)  # noqa: S603 - the user's own
    except (OSError, ValueError) as error:
        # A ValueError means that an argument has a zero byte.
        raise InvalidRequest(f"{name} cannot be run: {error}") from error
    if process.stdin is not None:
        threading.Thread(target=_write_stdin, args=(process.stdin, stdin_data), daemon=True).start()
    return process


def _exit_status(status: int, *, was_lost: bool) -> int:
    if was_lost:
        raise Lost("the command was terminated because its lock could not be renewed")
    return 128 - status if status < 0 else status


def _terminate_when_lost(
    lost: Flag,
    ttl: float,
    has_ended: Callable[[float], bool],
    terminate: Callable[[], object],
    kill: Callable[[], object],
) -> bool:
    """Wait for the command to exit, or terminate it when its lock is about to be lost. True means terminated.

    `lost` is true once the lock is lost. `lost.left` is the seconds until it expires; minus infinity if it was
    revoked. `has_ended(seconds)` waits up to that long, and returns whether the command has exited.
    """
    # The command gets SIGTERM this long before the lock expires, so that it can clean up while it still holds it.
    warning_s = min(_LOST_GRACE_S, ttl / _WARNING_PART)
    while True:
        left_s = lost.left
        if left_s <= warning_s or lost:
            break
        if has_ended(min(_POLL_INTERVAL_S, left_s - warning_s)):
            return False

    # The grace period ends when the lock expires. After a revocation, the next holder may have started already, so
    # the full period does no more harm. It is capped because a revocation may have come after `left_s` was read.
    was_revoked = left_s == -math.inf
    grace_s = _LOST_GRACE_S if was_revoked else min(_LOST_GRACE_S, max(0.0, left_s))
    for send_signal, wait_s in ((terminate, grace_s), (kill, 0.0)):
        # Sending fails if the process has just exited.
        with suppress(OSError):
            send_signal()
        if has_ended(wait_s):
            break

    return True


def _can_read(reaper_socket: socket.socket, wait_s: float | None) -> bool:
    return bool(select.select([reaper_socket], [], [], wait_s)[0])


def _read_all(reaper_socket: socket.socket) -> bytes:
    """Read from the reaper process until it exits. Returns its report, which `reaper.py` describes."""
    reason = b""
    # The connection is reset if the reaper exited before it had read all signals.
    with suppress(ConnectionResetError):
        while _can_read(reaper_socket, None) and (part := reaper_socket.recv(_READ_BYTES)):
            reason += part
    return reason


def _report_hangup(reaper_socket: socket.socket) -> None:
    # Sending fails if the reaper has exited.
    with suppress(OSError):
        reaper_socket.send(bytes([reaper.HANG_UP]))


@contextmanager
def _forwarding_signals(
    reaper_socket: socket.socket, on_stop: Callable[[int], None], hangup: Hangup
) -> Iterator[None]:
    """While the block runs, Python forwards the number of each signal to the reaper, whichever thread gets it.
    Ignored signals stay ignored, for example under nohup."""

    def note_signal(number: int, _frame: object) -> None:
        if number in reaper.STOPPING:
            on_stop(number)
        elif number == signal.SIGHUP:
            hangup.received_at = system.clock()

    reaper_socket.setblocking(False)
    previous_wakeup_fd = signal.set_wakeup_fd(reaper_socket.fileno(), warn_on_full_buffer=False)
    handled = [number for number in reaper.PASSED_ON if signal.getsignal(number) not in (signal.SIG_IGN, None)]
    previous_handlers = {number: signal.signal(number, note_signal) for number in handled}
    try:
        yield
    finally:
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)
        signal.set_wakeup_fd(previous_wakeup_fd)
