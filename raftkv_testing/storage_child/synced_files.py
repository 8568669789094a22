"""Simulates a power loss for an engine in any language: keeps each file's content as of its last sync.

The kernel pauses the engine's process at each sync, and notifies this process (seccomp, Linux 5.5). Changes of
directories count as durable at once.
"""

from __future__ import annotations

import fcntl
import os
import select
import socket
import struct
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final

from raftkv_testing.storage_child.kill_points import Parent, Process
from raftkv_testing.storage_child.seccomp import notify_at_a_sync, scope_of_sync

__all__ = ["SyncedFiles", "Unobservable"]

_RECEIVE, _SEND = 0xC0502100, 0xC0182101
_NOTIFICATION: Final = struct.Struct("QI4xi12xQ40x")
"""Of `struct seccomp_notif`: id, thread, system call, first argument."""
_RESPONSE: Final = struct.Struct("Q12xI")
"""Of `struct seccomp_notif_resp`: id, flags."""
_CONTINUE: Final = 1


class Unobservable(Exception):
    """The kernel cannot report syncs, or the engine syncs as part of its writes, as with O_DSYNC."""


class SyncedFiles:
    """The durable content of the files in `directory`, across the processes that `run` starts."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._contents: dict[int, bytes] = {}
        """By inode, which survives a rename."""
        self._open_files = ExitStack()
        """Keeps the recorded inodes from being reused."""

    def run(self, work: Callable[[Parent], None]) -> Iterator[Any]:
        """Call `work` in a fork, and yield each message that it waits on, or its error. Raises Unobservable."""
        if Path("/proc/self").resolve().name != str(os.getpid()):
            raise Unobservable("/proc is missing or belongs to another PID namespace")
        with ExitStack() as stack:
            ours, theirs = map(stack.enter_context, socket.socketpair())

            def observed(parent: Parent) -> None:
                listener = notify_at_a_sync()
                if listener is not None:
                    socket.send_fds(theirs, [b"."], [listener])
                    os.close(listener)  # or a sync would wait forever after the parent was killed
                    work(parent)

            process = Process(observed)
            stack.callback(process.end)
            theirs.close()
            listeners = socket.recv_fds(ours, 1, 1)[1]
            if not listeners:
                raise Unobservable("this kernel cannot report fsync calls through seccomp")

            stack.callback(os.close, listeners[0])
            while message := self._receive(process, listeners[0]):
                yield message
                if "error" in message:
                    return
                process.resume()

    def copy_to(self, target: Path) -> None:
        """Write the files that a power loss would leave now. A file that was never synced is empty."""
        inodes = self._list_inodes()
        while inodes != (again := self._list_inodes()):  # a thread of the engine has renamed or removed a file
            inodes = again

        target.mkdir()
        for path, inode in inodes.items():
            copy = target / path.relative_to(self._directory)
            if path.is_symlink():
                copy.symlink_to(str(path.readlink()).replace(str(self._directory), str(target)))
            elif inode is None:
                copy.mkdir()
            else:
                copy.write_bytes(self._contents.get(inode, b""))

    def _list_inodes(self) -> dict[Path, int | None]:
        """Return each file's inode, and None for each directory, with parents first."""
        while True:
            with suppress(FileNotFoundError):  # a thread of the engine has just removed it
                paths = sorted(self._directory.rglob("*"))
                return {path: None if path.is_dir() else path.lstat().st_ino for path in paths}

    def _receive(self, process: Process, listener: int) -> Any:
        """Record syncs until the process sends a message."""
        poller = select.poll()
        poller.register(process, select.POLLIN)
        poller.register(listener, select.POLLIN)
        while process.fileno() not in (events := dict(poller.poll())):
            if events[listener] & select.POLLIN:
                with suppress(FileNotFoundError):  # a signal has interrupted the call, and the engine repeats it
                    self._record_sync(listener)
        return process.receive()

    def _record_sync(self, listener: int) -> None:
        notification = fcntl.ioctl(listener, _RECEIVE, bytes(_NOTIFICATION.size))
        call_id, thread, call, descriptor = _NOTIFICATION.unpack(notification)
        scope = scope_of_sync(call)
        if scope == "unknown":
            raise Unobservable("cannot trace disk syncs: the engine uses O_DSYNC, pwritev2 or io_uring")
        paths = [Path(f"/proc/{thread}/fd/{descriptor}")] if scope == "file" else list(self._list_inodes())
        for path in filter(Path.is_file, paths):
            with suppress(FileNotFoundError):  # a thread of the engine has just removed it
                self._record_content(path)
        fcntl.ioctl(listener, _SEND, _RESPONSE.pack(call_id, _CONTINUE))

    def _record_content(self, path: Path) -> None:
        with path.open("rb") as file:
            inode = os.fstat(file.fileno()).st_ino
            if inode not in self._contents:
                self._open_files.callback(os.close, os.dup(file.fileno()))
            self._contents[inode] = file.read()

    def close(self) -> None:
        self._open_files.close()
