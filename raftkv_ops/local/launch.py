"""Starts the server of a `file:` store as a daemon, independent of the program that launches it."""

from __future__ import annotations

import os
import shlex
import stat
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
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
    """Return whether root cannot start a server as the store's owner, because that user cannot enter a directory.

    The server needs the directories above the Python executable, this package and the store.
    """
    account = _owner_popen_arguments(folder)
    is_root_using_other_users_store = bool(account)
    if not is_root_using_other_users_store:
        return False

    owner_gids = {account["group"], *account["extra_groups"]}
    paths = (*_follow_links(Path(python)), Path(__file__), folder.node)
    parents = {parent for path in paths for parent in (*path.absolute().parents, *path.resolve().parents)}
    # Not every parent is a directory, because the package may lie in a zip file.
    for directory in filter(Path.is_dir, parents):
        status = directory.stat()
        if status.st_uid == account["user"]:
            continue
        search_permission = stat.S_IXGRP if status.st_gid in owner_gids else stat.S_IXOTH
        if not status.st_mode & search_permission:
            return True

    return False


def _follow_links(path: Path) -> list[Path]:
    """Return a file's path, and the target of each link on the way to it. A virtual environment has such a chain."""
    return [path, *_follow_links(path.parent / path.readlink())] if path.is_symlink() else [path]


def launch_server(python: str, folder: StoreFolder) -> Future[None]:
    """Spawn the store's background server, and return a future that completes when a server listens.

    Root spawns it as the store's owner. The call or the future raises OSError if this environment cannot run it.
    """
    account = _owner_popen_arguments(folder)
    spawn = partial(_spawn, python, folder, account, _server_environment(is_other_user=bool(account)))
    try:
        process = spawn()
    except OSError as error:
        raise _launch_error(error, python, folder, account) from error

    started: Future[None] = Future()

    def report() -> None:
        reason = _wait_for_start(process, spawn)
        if reason:
            started.set_exception(_launch_error(reason, python, folder, account))
        else:
            started.set_result(None)

    StoreThread(report, "raftkv-launch").start()
    return started


def _server_environment(*, is_other_user: bool) -> dict[str, str]:
    """Return this process's environment and import path; for another user, who can read it, only harmless parts."""
    environ = {**os.environ, "PYTHONPATH": os.pathsep.join(str(Path(each).absolute()) for each in sys.path)}
    if is_other_user:
        return {name: value for name, value in environ.items() if name.startswith(_HARMLESS_VARIABLES)}
    return environ


def _spawn(
    python: str, folder: StoreFolder, account: dict[str, Any], environ: dict[str, str]
) -> subprocess.Popen[bytes]:
    return subprocess.Popen(  # noqa: S603 - this environment's Python
        [python, "-S", "-c", _DETACH, python, "-m", "raftkv_ops.local.server", str(folder.path)],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        # `-m` imports from the working directory, so other users must not be able to write there.
        cwd=Path(python).parent,
        env=environ,
        **system.DETACHED,
        **account,
    )


def _wait_for_start(process: subprocess.Popen[bytes], spawn: Callable[[], subprocess.Popen[bytes]]) -> str:
    """Return why the server did not start, or "". A server that is killed during its start is spawned again."""
    reason = _read_failure(process)
    # If spawning fails now, the earlier failure is reported.
    with suppress(OSError):
        for _ in range(_RESTARTS_MAX):
            if reason == _KILLED:
                reason = _read_failure(spawn())
    return reason


def _launch_error(reason: object, python: str, folder: StoreFolder, account: dict[str, Any]) -> OSError:
    if not account:
        cannot_run_python = isinstance(reason, (FileNotFoundError, PermissionError))
        advice = f"; check that this user can run {python}" if cannot_run_python else ""
        return OSError(f"cannot start its server: {reason}{advice}")
    return OSError(
        f"cannot start its server as user {account['user']}, who owns it: {reason}. That user must be able to "
        f"run {python} and to reach the folder. If only root uses the store, check that you trust any plugin files "
        "that it names in node1/raftkv.toml, if that exists, and run "
        f"`chown -R root {shlex.quote(str(folder.path))}`"
    )


def _read_failure(process: subprocess.Popen[bytes]) -> str:
    """Return why the server has exited, or "" once it has started. The pipe may then stay open in other processes."""
    last_line = b""
    with process:
        for line in process.stdout or ():
            if line.strip() == STARTED.strip():
                return ""
            last_line = line.strip() or last_line
    return last_line.decode(errors="replace") or _KILLED


def _owner_popen_arguments(folder: StoreFolder) -> dict[str, Any]:
    """Return the Popen arguments that drop privileges from root to the store's owner."""
    if sys.platform == "win32":
        return {}
    owner = folder.other_owner()
    if owner is None:
        return {}

    import pwd  # noqa: PLC0415 - Windows has none

    try:
        user = pwd.getpwuid(owner.uid)
    except KeyError:
        # In many containers, the user has no entry in /etc/passwd.
        return {"user": owner.uid, "group": owner.gid or _NO_GROUP, "extra_groups": []}
    return {"user": owner.uid, "group": user.pw_gid, "extra_groups": os.getgrouplist(user.pw_name, user.pw_gid)}
