"""A simulated disk: ext4 on memory that nbdkit serves, with a fixed delay for each write."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from raftkv_testing.waiting import wait_for

__all__ = ["can_simulate_disks", "slow_disk"]

RELEASE_S: Final = 20.0
"""How long to wait for nbdfuse, which exits only when the last file on the disk is closed."""


def can_simulate_disks() -> bool:
    return os.geteuid() == 0 and all(map(shutil.which, ("nbdkit", "nbdfuse")))


@contextmanager
def slow_disk(folder: Path, write_ms: int) -> Iterator[Path]:
    """Yield the mount point. Writes may overlap and flushes have no delay, as on a cloud volume. Needs root."""
    image, mount, ready = folder / "image", folder / "mount", folder / "pid"
    mount.mkdir(parents=True)
    image.touch()
    server = ["nbdkit", "-s", "--exit-with-parent", "--filter=delay", "memory", "16G", f"delay-write={write_ms}ms"]
    with ExitStack() as stack:
        fuse = subprocess.Popen(["nbdfuse", "--pidfile", str(ready), str(image), "--command", *server])
        stack.callback(fuse.wait, RELEASE_S)
        stack.callback(_run, "umount", "--lazy", image)
        wait_for(ready.exists, "nbdfuse")
        device = _run("losetup", "--find", "--show", "--direct-io=on", image)
        stack.callback(_run, "losetup", "--detach", device)
        _run("mkfs.ext4", "-q", "-E", "nodiscard,assume_storage_prezeroed=1", device)
        _run("mount", device, mount)
        stack.callback(_run, "umount", "--lazy", mount)
        yield mount


def _run(*command: str | Path) -> str:
    return subprocess.check_output(command, text=True).strip()
