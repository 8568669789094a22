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
        self._synced_content_by_inode: dict[int, bytes] = {}
        """By inode, which survives a rename."""
        self._open_files = ExitStack()
        """Keeps the recorded inodes from being reused."""

    def run(self, work: Callable[[Parent], None]) -> Iterator[Any]:
        """Run `work` in a forked process whose syncs this one records. Raises Unobservable if it cannot.

        Each message that `work` sends is yielded while that process waits. A message with an "error" is the last.
        """
        if Path("/proc/self").resolve().name != str(os.getpid()):
            raise Unobservable("/proc is missing or belongs to another PID namespace")
        with ExitStack() as stack:
            parent_socket, child_socket = map(stack.enter_context, socket.socketpair())

            def run_child(parent: Parent) -> None:
                # The kernel reports each sync through this descriptor, which is passed to the parent.
                listener = notify_at_a_sync()
                if listener is not None:
                    socket.send_fds(child_socket, [b"."], [listener])
                    # If the child kept its copy, a sync would wait for ever after the parent was killed.
                    os.close(listener)
                    work(parent)

            process = Process(run_child)
            stack.callback(process.end)
            child_socket.close()
            _data, descriptors, _flags, _address = socket.recv_fds(parent_socket, 1, 1)
            if not descriptors:
                raise Unobservable("this kernel cannot report fsync calls through seccomp")

            [listener] = descriptors
            stack.callback(os.close, listener)
            while message := self._receive(process, listener):
                yield message
                if "error" in message:
                    return
                process.resume()

    def copy_to(self, target: Path) -> None:
        """Write the files that a power loss would leave now. A file that was never synced is empty."""
        inode_by_path = self._list_inodes()
        # A thread of the engine may rename or remove a file meanwhile, so two listings must agree.
        while inode_by_path != (newer_listing := self._list_inodes()):
            inode_by_path = newer_listing

        target.mkdir()
        for path, inode in inode_by_path.items():
            copy = target / path.relative_to(self._directory)
            if path.is_symlink():
                # A link within the directory must point into the copy.
                copy.symlink_to(str(path.readlink()).replace(str(self._directory), str(target)))
            elif inode is None:
                # Only directories are listed without an inode.
                copy.mkdir()
            else:
                copy.write_bytes(self._synced_content_by_inode.get(inode, b""))

    def _list_inodes(self) -> dict[Path, int | None]:
        """Return each file's inode, and None for each directory, with parents first."""
        while True:
            # A thread of the engine may remove a file during the listing, which is then repeated.
            with suppress(FileNotFoundError):
                paths = sorted(self._directory.rglob("*"))
                return {path: None if path.is_dir() else path.lstat().st_ino for path in paths}

    def _receive(self, process: Process, listener: int) -> Any:
        """Record syncs until the process sends a message."""
        poller = select.poll()
        poller.register(process, select.POLLIN)
        poller.register(listener, select.POLLIN)
        while process.fileno() not in (events := dict(poller.poll())):
            if events[listener] & select.POLLIN:
                # If a signal has interrupted the call, the engine repeats it.
                with suppress(FileNotFoundError):
                    self._record_sync(listener)
        return process.receive()

    def _record_sync(self, listener: int) -> None:
        """Take the engine's next paused system call from the seccomp `listener`, and record what it makes durable.

        Then let the call continue.
        """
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
        elif scope in ("file", "all"):
            paths = [synced_file] if scope == "file" else list(self._list_inodes())
            for path in filter(Path.is_file, paths):
                # A thread of the engine may remove the file just now.
                with suppress(FileNotFoundError):
                    self._record_content(path)
        fcntl.ioctl(listener, _SEND, _RESPONSE.pack(call_id, _CONTINUE))

    def _record_content(self, path: Path) -> None:
        with path.open("rb") as file:
            self._synced_content_by_inode[self._hold_inode(file)] = file.read()

    def _record_range(self, path: Path, offset: int, data: bytes) -> None:
        """Record a write with O_DSYNC, which makes only its own bytes and the file's size durable."""
        with path.open("rb") as file:
            inode = self._hold_inode(file)
        size = max(path.stat().st_size, offset)
        old = self._synced_content_by_inode.get(inode, b"")[:size].ljust(size, b"\0")
        self._synced_content_by_inode[inode] = old[:offset] + data + old[offset + len(data) :]

    def _hold_inode(self, file: BinaryIO) -> int:
        """Return the file's inode. Keep a new one open, so that no other file can get its number."""
        inode = os.fstat(file.fileno()).st_ino
        if inode not in self._synced_content_by_inode:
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
