"""Small private file systems for tests, which can lose power and fill up quickly.

    with Mounts() as mounts:
        image = mounts.image(tmp_path / "disk", 128 << 20)
        node = Deployment(tmp_path, storage="lmdb", data=image.path / "data", mounts=mounts)
        ...
        image.lose_power()                    # from now on nothing reaches the "disk"
        node.kill_all()
        image.unmount()
        image.mount()                         # only durable data is left

They are mounted in a separate mount namespace, which only processes started with `enter` share. A helper process
keeps it open and always ends with this process, so no mount or loop device is left behind. Needs root and loop
devices.
"""

from __future__ import annotations

import fcntl
import os
import struct
import subprocess
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType
from typing import Final

from raftkv_testing.namespaces import NamespaceHolder
from raftkv_testing.waiting import wait_for

__all__ = ["Image", "Mounts"]

_SHUTDOWN: Final = 0x8004587D
"""ext4's `_IOR('X', 125, __u32)`."""

_NO_LOG_FLUSH: Final = 2
"""The flag that makes the shutdown ioctl skip even the journal's flush, like a power loss."""


class Image:
    """An ext4 file system in a file. Create it with `Mounts.image`, or directly inside a mount namespace."""

    def __init__(self, folder: Path, size_bytes: int, *, enter: Sequence[str] = (), seen: Path | None = None) -> None:
        """Create the file and mount it below `folder`. `seen` is that folder as seen by this process."""
        self.file = folder / "image"
        self.path = folder / "mount"
        """The mount point for processes in the namespace."""
        self.seen = (seen or folder) / "mount"
        """The mount point for this process."""
        self._enter = enter
        self.path.mkdir(parents=True)
        with self.file.open("wb") as file:
            file.truncate(size_bytes)

        # Reserve no blocks for root, so that the disk is full for every user who runs the tests.
        _run("mkfs.ext4", "-q", "-m", "0", str(self.file))
        self.mount()

    def mount(self) -> None:
        _run(*self._enter, "mount", "-o", "loop", str(self.file), str(self.path))

    def unmount(self) -> None:
        """Unmount. Fails if a file on it stays open, which also proves that every process has ended; processes that
        are just ending get time to finish."""
        wait_for(lambda: _runs(*self._enter, "umount", str(self.path)), f"letting go of {self.path}")

    def freeze(self) -> None:
        """Block all writers until `thaw`."""
        _run(*self._enter, "fsfreeze", "--freeze", str(self.path))

    def thaw(self) -> None:
        _run(*self._enter, "fsfreeze", "--unfreeze", str(self.path))

    def lose_power(self) -> None:
        """Lose all unsynced data; later writes and syncs fail."""
        descriptor = os.open(self.seen, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, _SHUTDOWN, struct.pack("I", _NO_LOG_FLUSH))
        finally:
            os.close(descriptor)


class Mounts:
    """A mount namespace for the duration of a `with` block."""

    def __enter__(self) -> Mounts:
        self._holder = NamespaceHolder("mount")
        self.enter: tuple[str, ...] = ("nsenter", f"--mount=/proc/{self._holder.pid}/ns/mnt")
        """Prefix for commands to run inside."""
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._holder.close()

    def seen(self, path: Path) -> Path:
        """Convert a path inside the namespace to one that this process can open."""
        return Path(f"/proc/{self._holder.pid}/root{path.absolute()}")

    def image(self, folder: Path, size_bytes: int) -> Image:
        """Create and mount a new ext4 file system."""
        return Image(folder, size_bytes, enter=self.enter, seen=self.seen(folder))


def _run(*command: str) -> None:
    assert _runs(*command), f"{' '.join(command)} failed"


def _runs(*command: str) -> bool:
    return subprocess.run(command, capture_output=True, check=False).returncode == 0  # noqa: S603 - built here
