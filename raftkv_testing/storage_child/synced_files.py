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
from typing import Any, BinaryIO, Final

from raftkv_testing.storage_child.kill_points import Parent, Process
from raftkv_testing.storage_child.seccomp import notify_at_a_sync, scope_of_sync

__all__ = ["SyncedFiles", "Unobservable"]

_RECEIVE, _SEND = 0xC0502100, 0xC0182101
_NOTIFICATION: Final = struct.Struct("QI4xi12x4Q16x")
"""Of `struct seccomp_notif`: id, thread, system call, four arguments."""
_RESPONSE: Final = struct.Struct("Q12xI")
"""Of `struct seccomp_notif_resp`: id, flags."""
_CONTINUE: Final = 1


class Unobservable(Exception):
    """The kernel cannot report syncs, or the engine syncs in a call whose effect is unknown, as with io_uring."""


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
        """Take the next paused system call from `listener`, record the data that it makes durable, and resume it."""
        notification = fcntl.ioctl(listener, _RECEIVE, bytes(_NOTIFICATION.size))
        call_id, thread, call, descriptor, address, size, offset = _NOTIFICATION.unpack(notification)
        scope = scope_of_sync(call, thread, descriptor)
        if scope == "unknown":
            raise Unobservable(
                "cannot trace disk syncs: the engine uses pwritev2, asynchronous I/O, or O_DSYNC without pwrite"
            )

        synced_file = Path(f"/proc/{thread}/fd/{descriptor}")
        if scope == "range":
            self._record_range(synced_file, offset, _read_memory(thread, address, size))
        elif scope != "nothing":
            paths = [synced_file] if scope == "file" else list(self._list_inodes())
            for path in filter(Path.is_file, paths):
                with suppress(FileNotFoundError):  # a thread of the engine has just removed it
                    self._record_content(path)
        fcntl.ioctl(listener, _SEND, _RESPONSE.pack(call_id, _CONTINUE))

    def _record_content(self, path: Path) -> None:
        with path.open("rb") as file:
            self._contents[self._hold_inode(file)] = file.read()

    def _record_range(self, path: Path, offset: int, data: bytes) -> None:
        """Record a write with O_DSYNC, which makes only its own bytes and the file's size durable."""
        with path.open("rb") as file:
            inode = self._hold_inode(file)
        size = max(path.stat().st_size, offset)
        old = self._contents.get(inode, b"")[:size].ljust(size, b"\0")
        self._contents[inode] = old[:offset] + data + old[offset + len(data) :]

    def _hold_inode(self, file: BinaryIO) -> int:
        """Return the file's inode. Keep a new one open, so that no other file can get its number."""
        inode = os.fstat(file.fileno()).st_ino
        if inode not in self._contents:
            self._open_files.callback(os.close, os.dup(file.fileno()))
        return inode

    def close(self) -> None:
        self._open_files.close()


def _read_memory(thread: int, address: int, size: int) -> bytes:
    try:
        with Path(f"/proc/{thread}/mem").open("rb", buffering=0) as memory:
            return os.pread(memory.fileno(), size, address)
    except PermissionError as error:
        raise Unobservable("this system does not let a process read its child's writes with O_DSYNC") from error
