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
from raftkv_core.registry import Registry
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
# A single-process node imports this module too, also on other systems.
if system.IS_LINUX:
    _libc: Final = ctypes.CDLL(None, use_errno=True)
    _libc.sbrk.restype = ctypes.c_size_t


def preload(config: Config, own_fds: Collection[int] = ()) -> bool:
    """Import what the node's processes need, and return whether they may be started by fork without exec.

    `own_fds` are the descriptors that the caller has opened itself. Check `is_fork_unsafe` again once the plugins'
    checks have run.
    """
    # A forked child exits through private functions of CPython, which other versions may lack.
    is_known_python = sys.implementation.name == "cpython" and sys.version_info[:2] <= NEWEST_KNOWN_PYTHON
    if not is_known_python or is_fork_unsafe(own_fds):
        return False
    registry = keep_registry(config)
    plugins = [("storage", config.storage), ("consensus", config.consensus)]
    plugins += [("transport", transport) for transport in config.transports]
    rows = [registry.find(kind, selected.name) for kind, selected in plugins]
    if any(row is None or row.distribution != CORE for row in rows):
        # A third-party engine or transport expects a fresh interpreter.
        return False

    plugins += [(kind, selected) for kind, of_kind in config.extensions.items() for selected in of_kind]
    try:
        # Without arguments, this only tests that the kernel lets a fork change its command line.
        _set_proc_strings()
        _import_modules(registry, plugins)
    except Exception:  # noqa: BLE001
        # A freshly started process that needs the module meets an import error again, and reports it.
        return False

    tune_gc()
    return True


def _import_modules(registry: Registry, plugins: Sequence[tuple[str, Any]]) -> None:
    """Import the modules of the node, of services, and of the selected `plugins`, given as (kind, selection)."""
    # Creating a logger imports structlog.
    get_logger("raftkv")
    for package in ("raftkv_server.node", "raftkv_server.services"):
        _import_command(["-m", package])
    for kind, selected in plugins:
        plugin: Any = registry.plugin(kind, selected.name)
        if plugin.load:
            registry.load(plugin)
        else:
            _import_command(plugin.command(registry.settings(plugin, selected.settings)))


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
        # The listing includes its own descriptor, which is closed by now.
        with suppress(OSError):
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
        # Reading `closed` returns once the child has closed its copy of the other end.
        closed, open_until_detached = os.pipe()
        # Signals stay blocked until the child has its own handlers.
        signal_mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            with warnings.catch_warnings():
                # Python warns about forking with threads, but the thread of `nonblocking_stderr` is prepared for it.
                warnings.simplefilter("ignore", DeprecationWarning)
                self.pid = os.fork()
            if not self.pid:
                _run(command, environ, pass_fds, output, signal_mask)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, signal_mask)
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
    signal_mask: Collection[int],
) -> NoReturn:
    """In a forked child, run a `python -m PACKAGE` command without exec, as a fresh interpreter would, and exit.

    This never returns to the parent's code, whose cleanup would release resources that belong to the parent.
    """
    status = 1
    try:
        try:
            _detach(pass_fds, output)
            _reset_signals(signal_mask)
            os.environ.clear()
            os.environ.update(environ)
            # The variable keeps alive the buffer from which /proc shows the command line.
            _proc_strings = _set_proc_strings(command, environ)
            _libc.prctl(_PR_SET_NAME, os.fsencode(Path(command[0]).name), 0, 0, 0)
            sys.orig_argv = list(command)
            sys.argv = list(command[command.index("-m") + 1 :])
            exec(_main_code(sys.argv[0]), {"__name__": "__main__"})  # noqa: S102
            status = 0
        except SystemExit as exit_request:
            status = _exit_status(exit_request)
            if isinstance(exit_request.code, str):
                print(exit_request.code, file=sys.stderr)  # noqa: T201
        except BaseException:  # noqa: BLE001 - as an interpreter reports it
            traceback.print_exc()

        # `os._exit` skips the interpreter's shutdown, so wait for threads and run the exit handlers here.
        threading._shutdown()  # type: ignore[attr-defined]
        atexit._run_exitfuncs()
        sys.stdout.flush()
    finally:
        os._exit(status)


def _exit_status(exit_request: SystemExit) -> int:
    """Return the status with which the interpreter would exit: 0 for no code, and 1 for a message."""
    if isinstance(exit_request.code, int):
        return exit_request.code
    return 0 if exit_request.code is None else 1


def _detach(pass_fds: Sequence[int], output: IO[bytes] | None) -> None:
    """Detach a forked child from the supervisor's session, file descriptors and exit handlers."""
    # If an inherited socket were collected later, it would close whichever descriptor has reused its number.
    gc.freeze()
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
        # The listing includes its own descriptor, which is closed by now.
        with suppress(OSError):
            os.close(number)

    for number in pass_fds:
        os.set_inheritable(number, True)


def _reset_signals(signal_mask: Collection[int]) -> None:
    for number in signal.valid_signals():
        if callable(signal.getsignal(number)):
            signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, signal_mask)


def _set_proc_strings(command: Sequence[str] = (), environ: Mapping[str, str] | None = None) -> object:
    """Make /proc show `command` and `environ` for this process, because tools find a node's processes by them.

    Returns the buffer that holds the strings, which the caller must keep alive. Without arguments, this only tests
    whether the kernel allows the change. Raises OSError.

    setproctitle would overwrite the environment to make room, and cannot add to it.
    """
    fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
    # The padding makes the indexes match the field numbers in proc(5).
    stat = [0, 0, 0, 0, *map(int, fields[1:])]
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
