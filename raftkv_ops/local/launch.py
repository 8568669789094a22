"""Starts the server of a `file:` store as a daemon, independent of the program that launches it."""

from __future__ import annotations

import os
import shlex
import stat
import subprocess
import sys
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from raftkv_core import system
from raftkv_ops.local.store_layout import StoreFolder
from raftkv_server._util.store_threads import StoreThread

__all__ = ["STARTED", "find_python", "is_closed_to_owner", "launch_server"]

STARTED: Final = b"started\n"
"""The last line that a new server prints, once it or another server is listening."""

_DETACH: Final = (
    "import os, subprocess as s, sys; kept = s.Popen(sys.argv[1:], stdin=0, stdout=1, stderr=2); os._exit(0)"
)
"""Script that spawns the server and exits, which detaches the server from the launching program."""
_HARMLESS_VARIABLES: Final = ("PYTHON", "LD_LIBRARY_PATH", "LANG", "LC_")
_NO_GROUP: Final = 65534
_KILLED: Final = "it exited without a message"
_RESTARTS_MAX: Final = 3
"""Maximum number of restarts of a server that is killed during startup."""


def find_python() -> str | None:
    """Return this environment's interpreter; None in a frozen program. Under uWSGI, `sys.executable` is uWSGI."""
    if getattr(sys, "frozen", False):
        return None
    if Path(sys.executable or "").name.lower().startswith("python"):
        return sys.executable
    beside = Path(sys.exec_prefix, "bin", f"python{sys.version_info.major}.{sys.version_info.minor}")
    return str(beside) if beside.exists() else None


def is_closed_to_owner(python: str, folder: StoreFolder) -> bool:
    """Return whether directory permissions deny the store's owner access to Python, this package or the store.

    The owner's own directories are ignored, so that the owner cannot force this result.
    """
    account = _account(folder)
    if not account:
        return False

    own = {account["user"], folder.path.stat().st_uid} - {0}
    groups = {account["group"], *account["extra_groups"]}
    paths = (Path(python), Path(__file__), folder.node)
    parents = {parent for path in paths for parent in (*path.absolute().parents, *path.resolve().parents)}
    for directory in filter(Path.is_dir, parents):  # the package may lie in a zip file
        status = directory.stat()
        search_permission = stat.S_IXGRP if status.st_gid in groups else stat.S_IXOTH
        if status.st_uid not in own and not status.st_mode & search_permission:
            return True

    return False


def launch_server(python: str, folder: StoreFolder) -> Future[None]:
    """Spawn the server, and return a future that completes when a server listens.

    The call or the future raises OSError if this environment cannot run a server.
    """
    environ = {**os.environ, "PYTHONPATH": os.pathsep.join(str(Path(each).absolute()) for each in sys.path)}
    account = _account(folder)
    if account:  # that user can read the server's environment
        environ = {name: value for name, value in environ.items() if name.startswith(_HARMLESS_VARIABLES)}

    def failure(reason: object) -> OSError:
        if not account:
            cannot_run_python = isinstance(reason, (FileNotFoundError, PermissionError))
            advice = f"; check that this user can run {python}" if cannot_run_python else ""
            return OSError(f"cannot start its server: {reason}{advice}")
        return OSError(
            f"cannot start its server as user {account['user']}, who owns it: {reason}. That user must be able to "
            f"run {python} and to reach the folder. If only root uses the store, run `chown -R root "
            f"{shlex.quote(str(folder.path))}`"
        )

    def spawn() -> subprocess.Popen[bytes]:
        return subprocess.Popen(  # noqa: S603 - this environment's Python
            [python, "-S", "-c", _DETACH, python, "-m", "raftkv_ops.local.server", str(folder.path)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            cwd=Path(python).parent,  # `-m` imports from there, so other users must not be able to write there
            env=environ,
            **system.DETACHED,
            **account,
        )

    try:
        process = spawn()
    except OSError as error:
        raise failure(error) from error

    started: Future[None] = Future()

    def report() -> None:
        """Complete the future with the server's result, restarting a server that was killed during startup."""
        reason = _read_failure(process)
        with suppress(OSError):  # the first failure is reported
            for _ in range(_RESTARTS_MAX):
                if reason == _KILLED:
                    reason = _read_failure(spawn())
        if reason:
            started.set_exception(failure(reason))
        else:
            started.set_result(None)

    StoreThread(report, "raftkv-launch").start()
    return started


def _read_failure(process: subprocess.Popen[bytes]) -> str:
    """Return why the server has exited, or "" once it has started. The pipe may then stay open in other processes."""
    last_line = b""
    with process:
        for line in process.stdout or ():
            if line.strip() == STARTED.strip():
                return ""
            last_line = line.strip() or last_line
    return last_line.decode(errors="replace") or _KILLED


def _account(folder: StoreFolder) -> dict[str, Any]:
    """Return the Popen arguments that drop privileges from root to the store's owner."""
    if sys.platform == "win32":
        return {}
    owner = folder.other_owner()
    if owner is None:
        return {}

    import pwd  # noqa: PLC0415 - Windows has none

    try:
        user = pwd.getpwuid(owner.uid)
    except KeyError:  # as in many containers
        return {"user": owner.uid, "group": owner.gid or _NO_GROUP, "extra_groups": []}
    return {"user": owner.uid, "group": user.pw_gid, "extra_groups": os.getgrouplist(user.pw_name, user.pw_gid)}
