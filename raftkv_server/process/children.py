"""Child processes that never outlive their parent, and that it always reaps.

The supervisor starts each child in its own session, and so in its own process group. Ctrl-C in a terminal
therefore only reaches the supervisor, which then stops its children in order. A child asks the kernel to kill it when
its parent dies:

    follow_supervisor()              # first thing in the child's main
    die_with_parent(master_pid)      # in a process that the child itself forked (gunicorn's post_fork)

If the parent died before the child asked, no signal comes, so the child checks its parent afterwards.
"""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import IO, Final

from raftkv_server._util.gc_tuning import tune_gc

__all__ = [
    "PARENT_PID",
    "READY_FD",
    "WAIT_FD",
    "Child",
    "die_with_parent",
    "follow_supervisor",
    "is_stopped",
    "notify_ready",
    "wait_for_node",
]

PARENT_PID: Final = "RAFTKV_PARENT_PID"
"""Environment variable of a child: the pid of the supervisor."""

READY_FD: Final = "RAFTKV_READY_FD"
"""Environment variable of a child: the descriptor to write `ready` to, once."""

WAIT_FD: Final = "RAFTKV_WAIT_FD"
"""Environment variable of a child that starts before the node is ready: a pipe that closes once it is."""

_PR_SET_PDEATHSIG: Final = 1


def die_with_parent(parent_pid: int) -> None:
    """Have the kernel kill this process when its parent exits for any reason.

    `parent_pid` is the pid that the parent gave as its own. If the parent is already gone, this process exits at
    once. The kernel watches the parent's thread that started this process, so parents must start children from their
    main thread. Processes that this one forks do not inherit the setting; they call this function themselves.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0) != 0:
        error = ctypes.get_errno()
        raise OSError(error, f"prctl(PR_SET_PDEATHSIG): {os.strerror(error)}")
    if os.getppid() != parent_pid:
        os.kill(os.getpid(), signal.SIGKILL)


def follow_supervisor(environ: Mapping[str, str] = os.environ) -> None:
    """Call `die_with_parent` if a supervisor started this process; do nothing if it was started by hand."""
    pid = environ.get(PARENT_PID)
    if pid:
        die_with_parent(int(pid))


def notify_ready(environ: Mapping[str, str] = os.environ) -> None:
    """Notify the supervisor, if there is one, that clients can connect. Ignore a supervisor that has exited."""
    number = environ.get(READY_FD)
    if number:
        fd = int(number)
        try:
            os.write(fd, b"ready\n")
        except BrokenPipeError:
            pass
        finally:
            os.close(fd)


def wait_for_node() -> None:
    """Block until the node is ready.

    For a transport's parent process, after `follow_supervisor`. It uses the time to scan all imported objects for
    garbage collection once, so that its workers need not.
    """
    number = os.environ.pop(WAIT_FD, None)
    if number:
        tune_gc()
        fd = int(number)
        os.read(fd, 1)
        os.close(fd)


def is_stopped(child_pid: int) -> bool:
    """Return whether a signal such as SIGSTOP has stopped a child of this process."""
    # The child may just have exited.
    with suppress(ChildProcessError):
        return os.waitid(os.P_PID, child_pid, os.WSTOPPED | os.WNOHANG | os.WNOWAIT) is not None
    return False


def _execute(
    command: Sequence[str], environ: Mapping[str, str], pass_fds: Sequence[int], output: IO[bytes] | None
) -> subprocess.Popen[bytes]:
    return subprocess.Popen(  # noqa: S603 - commands come from the installed plugins
        list(command),
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=output,
        env=environ,
        pass_fds=pass_fds,
        start_new_session=True,
    )


class Child:
    """One child process. It is reaped together with the remains of its process group."""

    def __init__(
        self,
        command: Sequence[str],
        *,
        environ: Mapping[str, str],
        pass_fds: Sequence[int] = (),
        output: IO[bytes] | None = None,
        is_fork: bool = False,
    ) -> None:
        """Start `command` in its own session.

        `output` receives standard output and error; None means those of this process. With `is_fork`, the child is
        forked without exec, and shares this process's imports (see `forks.preload`).
        """
        environ = {**environ, PARENT_PID: str(os.getpid())}
        # The child inherits the mask. A tool that has renewed a certificate may send SIGHUP to every process.
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGHUP})
        try:
            from raftkv_server.process.forks import Fork  # noqa: PLC0415 - slow, and only a parent needs it

            self._process = (Fork if is_fork else _execute)(command, environ, pass_fds, output)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
        self.pid: Final = self._process.pid

    def poll(self) -> int | None:
        """Return the exit status (negative for a signal), or None while the child runs.

        This kills the rest of the child's process group before the kernel can reuse the pid.
        """
        if self._process.returncode is not None:
            return self._process.returncode
        if os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
            return None
        self.kill()
        return self._process.wait()

    def terminate(self) -> None:
        """Send SIGTERM to the child only, not to its group."""
        if self._process.returncode is None:
            os.kill(self.pid, signal.SIGTERM)

    def kill(self) -> None:
        """Kill the child and its group at once. `poll` must still be called."""
        if self._process.returncode is None:
            os.killpg(self.pid, signal.SIGKILL)
