"""Starts a node's processes as forks of the supervisor, so that they share the memory of its imports.

    if preload(config) and not is_fork_unsafe():
        child = Fork([sys.executable, "-m", "raftkv_server.node", path], environ, pass_fds=(), output=None)

A fork looks like a process that was started with that command: it has its own session, environment and command line,
also in /proc, default signal handlers, and only the descriptors that it was given.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import os
import signal
import struct
import sys
import threading
import traceback
import warnings
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import cache
from importlib.machinery import SourceFileLoader
from importlib.util import find_spec
from pathlib import Path
from types import CodeType
from typing import IO, Any, Final, NoReturn

from raftkv_core import system
from raftkv_core.config import Config
from raftkv_core.registry.loading import CORE
from raftkv_server._util.gc_tuning import tune_gc
from raftkv_server._util.resolved_config import keep_registry
from raftkv_server.process.nonblocking_stderr import WRITER
from raftkv_server.process.structured_logging import get_logger

__all__ = ["Fork", "is_fork_unsafe", "preload"]

NEWEST_KNOWN_PYTHON: Final = (3, 15)
"""The newest Python on which children are forked, because they exit through private CPython calls.

Raise this once the test matrix passes with forks on a newer version.
"""

_PR_SET_NAME, _PR_SET_MM, _PR_SET_MM_MAP = 15, 35, 14
if system.IS_LINUX:  # a node in one process imports this module too
    _libc: Final = ctypes.CDLL(None, use_errno=True)
    _libc.sbrk.restype = ctypes.c_size_t


def preload(config: Config, own_fds: Collection[int] = ()) -> bool:
    """Import what the node's processes need, and return whether they may be started by fork without exec.

    The result is False with an engine or transport of another distribution, which expects a new interpreter, on an
    unknown Python, or if the kernel does not let a fork change its command line. Check `is_fork_unsafe` too, once the
    plugins' checks have run.
    """
    if sys.implementation.name != "cpython" or sys.version_info[:2] > NEWEST_KNOWN_PYTHON or is_fork_unsafe(own_fds):
        return False
    registry = keep_registry(config)
    selected = [("storage", config.storage), ("consensus", config.consensus)]
    selected += [("transport", transport) for transport in config.transports]
    rows = [registry.find(kind, each.name) for kind, each in selected]
    if any(row is None or row.distribution != CORE for row in rows):
        return False

    selected += [(kind, each) for kind, chosen in config.extensions.items() for each in chosen]
    try:
        _set_proc_strings()
        get_logger("raftkv")  # imports structlog
        for package in ("raftkv_server.node", "raftkv_server.services"):
            _import_command(["-m", package])
        for kind, each in selected:
            plugin: Any = registry.plugin(kind, each.name)
            if plugin.load:
                registry.load(plugin)
            else:
                _import_command(plugin.command(registry.settings(plugin, each.settings)))
    except Exception:  # noqa: BLE001 - the process that needs the module meets the error again, and reports it
        return False

    tune_gc()
    return True


def _import_command(command: Sequence[str]) -> None:
    """Run the imports of a `python -m` command, and its `preload(*arguments)` if it has one."""
    package, *arguments = command[command.index("-m") + 1 :]
    names: dict[str, Any] = {"__name__": f"{package}.__main__"}
    exec(_main_code(package), names)  # noqa: S102
    if "preload" in names:
        names["preload"](*arguments)


@cache
def _main_code(package: str) -> CodeType:
    """Return the compiled code of a package's `__main__`, for forked children to run.

    The code is cached, because after an upgrade the file no longer matches the imported modules.
    """
    spec = find_spec(f"{package}.__main__")
    assert spec is not None
    assert isinstance(spec.loader, SourceFileLoader)
    code = spec.loader.get_code(spec.name)
    assert code is not None
    return code


def is_fork_unsafe(own_fds: Collection[int] = ()) -> bool:
    """Return whether a plugin has started a thread or opened a descriptor, which a fork would lose.

    The descriptors in `own_fds`, which the caller opened itself, are ignored. So are inheritable descriptors, which
    the process was started with.
    """
    for number in map(int, os.listdir("/proc/self/fd")):  # noqa: PTH208
        with suppress(OSError):  # the descriptor of this directory listing
            if number not in own_fds and not os.get_inheritable(number):
                return True
    writers = sum(thread.name == WRITER for thread in threading.enumerate())
    return len(os.listdir("/proc/self/task")) > 1 + writers  # noqa: PTH208


class Fork:
    """A child that runs a `python -m` command without exec; the part of `subprocess.Popen` that `Child` uses."""

    def __init__(
        self, command: Sequence[str], environ: Mapping[str, str], pass_fds: Sequence[int], output: IO[bytes] | None
    ) -> None:
        """Fork, and wait until the child has its own session and has closed the other descriptors. Raises OSError."""
        self.returncode: int | None = None
        closed, open_until_detached = os.pipe()  # reading `closed` returns once the child has closed its other end
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # until it has its own handlers
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore", DeprecationWarning)  # the thread of `nonblocking_stderr` allows forks
                self.pid = os.fork()
            if not self.pid:
                _run(command, environ, pass_fds, output, mask)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            os.close(open_until_detached)
            os.read(closed, 1)
            os.close(closed)

    def wait(self) -> int:
        self.returncode = os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        return self.returncode


def _run(
    command: Sequence[str],
    environ: Mapping[str, str],
    pass_fds: Sequence[int],
    output: IO[bytes] | None,
    mask: Collection[int],
) -> NoReturn:
    """Run the command in the forked child, and exit as an interpreter does.

    This never returns to the supervisor's code, which would release what belongs to the supervisor.
    """
    status = 1
    try:
        try:
            _detach(pass_fds, output)
            _reset_signals(mask)
            os.environ.clear()
            os.environ.update(environ)
            _shown = _set_proc_strings(command, environ)  # the name keeps the buffer alive
            _libc.prctl(_PR_SET_NAME, os.fsencode(Path(command[0]).name), 0, 0, 0)
            sys.orig_argv = list(command)
            sys.argv = list(command[command.index("-m") + 1 :])
            exec(_main_code(sys.argv[0]), {"__name__": "__main__"})  # noqa: S102
            status = 0
        except SystemExit as end:
            status = end.code if isinstance(end.code, int) else int(end.code is not None)
            if isinstance(end.code, str):
                print(end.code, file=sys.stderr)  # noqa: T201
        except BaseException:  # noqa: BLE001 - as an interpreter reports it
            traceback.print_exc()

        threading._shutdown()  # type: ignore[attr-defined]
        atexit._run_exitfuncs()
        sys.stdout.flush()
    finally:
        os._exit(status)


def _detach(pass_fds: Sequence[int], output: IO[bytes] | None) -> None:
    """Detach a forked child from the supervisor's session, file descriptors and exit handlers."""
    gc.freeze()  # a socket in its garbage would later close whatever has got the same number
    atexit._clear()
    os.setsid()
    signal.set_wakeup_fd(-1)
    os.dup2(os.open(os.devnull, os.O_RDWR), 0)
    if output is not None:
        os.dup2(output.fileno(), 1)
        os.dup2(output.fileno(), 2)

    sys.stdout = sys.__stdout__
    sys.stderr = sys.__stderr__
    for number in {*map(int, os.listdir("/proc/self/fd"))} - {0, 1, 2, *pass_fds}:  # noqa: PTH208
        with suppress(OSError):  # the descriptor of this directory listing
            os.close(number)

    for number in pass_fds:
        os.set_inheritable(number, True)


def _reset_signals(mask: Collection[int]) -> None:
    for number in signal.valid_signals():
        if callable(signal.getsignal(number)):
            signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _set_proc_strings(command: Sequence[str] = (), environ: Mapping[str, str] | None = None) -> object:
    """Make /proc show `command` and `environ` for this process, because tools find a node's processes by them.

    Returns the buffer that holds the strings, which the caller must keep alive. Without arguments, this only tests
    whether the kernel allows the change. Raises OSError.

    setproctitle would overwrite the environment to make room, and cannot add to it.
    """
    fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
    stat = [0, 0, 0, 0, *map(int, fields[1:])]  # numbered as in proc(5)
    arguments = b"".join(os.fsencode(each) + b"\0" for each in command)
    variables = b"".join(os.fsencode(f"{name}={value}") + b"\0" for name, value in (environ or {}).items())
    strings = ctypes.create_string_buffer(arguments + variables)
    start = ctypes.addressof(strings)
    middle = ctypes.addressof(strings) + len(arguments)
    bounds = (start, middle, middle, middle + len(variables)) if command else stat[48:52]

    # `struct prctl_mm_map` has all of the process's addresses: code, data, heap, stack, arguments and environment.
    # Only the last two change. If the heap has moved meanwhile, repeat the call with its new end.
    heap_end = None
    while heap_end != (heap_end := _libc.sbrk(0)):
        addresses = struct.pack("12QIi", *stat[26:28], *stat[45:48], heap_end, stat[28], *bounds, 0, 0, -1)
        if _libc.prctl(_PR_SET_MM, _PR_SET_MM_MAP, addresses, len(addresses), 0):
            error = ctypes.get_errno()
            raise OSError(error, f"prctl(PR_SET_MM_MAP): {os.strerror(error)}")

    return strings
