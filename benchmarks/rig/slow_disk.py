"""A simulated disk: ext4 on an image in memory, with a fixed delay for each write."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from benchmarks.rig import fuse_image
from raftkv_testing.waiting import wait_for

__all__ = ["can_simulate_disks", "slow_disk"]

RELEASE_S: Final = 20.0
"""How long to wait for the image's server, which exits only when the last file on the disk is closed."""


def can_simulate_disks() -> bool:
    return os.geteuid() == 0 and Path("/dev/fuse").exists()


@contextmanager
def slow_disk(folder: Path, write_ms: int) -> Iterator[Path]:
    """Yield the mount point. Writes may overlap and flushes have no delay, as on a cloud volume. Needs root."""
    image, mount = folder / "image", folder / "mount"
    mount.mkdir(parents=True)
    image.touch()
    server = [sys.executable, "-I", fuse_image.__file__, str(image), str(write_ms)]
    with ExitStack() as stack:
        fuse = subprocess.Popen(server, start_new_session=True)  # Ctrl-C must not take the disk from its users
        stack.callback(fuse.wait, RELEASE_S)
        wait_for(lambda: image.stat().st_size or fuse.poll() is not None, "the mount of the disk image")
        if fuse.returncode is not None:
            sys.exit("cannot mount a simulated disk; use --directories")
        stack.callback(_run, "umount", "--lazy", image)
        device = _run("losetup", "--find", "--show", "--direct-io=on", image)
        stack.callback(_run, "losetup", "--detach", device)
        _run("mkfs.ext4", "-q", "-E", "nodiscard,assume_storage_prezeroed=1", device)
        _run("mount", device, mount)
        stack.callback(_run, "umount", "--lazy", mount)
        yield mount


def _run(*command: str | Path) -> str:
    return subprocess.check_output(command, text=True).strip()
