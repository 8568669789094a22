"""Measures the resident memory of a whole node. etcd is one process, so its dashboard expects one number."""

from __future__ import annotations

import mmap
from contextlib import suppress
from pathlib import Path

__all__ = ["resident_bytes"]


def resident_bytes(node_pid: int) -> int:
    """Return the memory of the node's supervisor and all its descendants. They map the same files, the store above
    all, so only the largest amount of file pages counts. Raises OSError if the node process has exited."""
    stat = Path(f"/proc/{node_pid}/stat").read_bytes().rpartition(b")")[2].split()
    pending = [int(supervisor) for supervisor in stat[1:2]]  # the parent's process id, if the field is there
    private_pages = file_pages = 0
    while pending:
        process = Path(f"/proc/{pending.pop()}")
        with suppress(OSError, ValueError):  # it has just exited, or a sandbox omits these fields
            resident, shared = map(int, (process / "statm").read_bytes().split()[1:3])
            private_pages += resident - shared
            file_pages = max(file_pages, shared)
            for children in process.glob("task/*/children"):
                pending += map(int, children.read_bytes().split())

    return (private_pages + file_pages) * mmap.PAGESIZE
