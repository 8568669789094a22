"""Reads the CPU limit that a container or a systemd unit has put on this process."""

from __future__ import annotations

from collections.abc import Iterator
from math import inf
from pathlib import Path

__all__ = ["cpu_limit"]


def cpu_limit(process: Path = Path("/proc/self")) -> float:
    """Return the lowest limit of the process's cgroup and its parents, in cores; infinity if none can be read."""
    try:
        return min(map(_read_limit, _find_folders(process)), default=inf)
    except (OSError, ValueError, ZeroDivisionError):  # this system has no cgroups, or hides them
        return inf


def _find_folders(process: Path) -> Iterator[Path]:
    """Yield the directories of the process's CPU cgroup and of its ancestors."""
    group_by_filesystem = {}
    for line in (process / "cgroup").read_text(errors="surrogateescape").splitlines():
        _number, controllers, name = line.split(":", 2)
        if not controllers:  # version 2 has one hierarchy for all controllers
            group_by_filesystem["cgroup2"] = Path(name)
        elif "cpu" in controllers.split(","):
            group_by_filesystem["cgroup"] = Path(name)

    for line in (process / "mountinfo").read_text(errors="surrogateescape").splitlines():
        # Each line is "ID PARENT DEVICE ROOT MOUNT_POINT … - FILESYSTEM …"; see proc(5).
        mount, _, filesystem = line.partition(" - ")
        root, mount_point = mount.split()[3:5]
        group = group_by_filesystem.get(filesystem.partition(" ")[0])
        if group is not None and group.is_relative_to(root):  # a container sees only a part of the tree
            inner = group.relative_to(root)
            yield from (Path(mount_point, each) for each in (inner, *inner.parents))


def _read_limit(folder: Path) -> float:
    """Return the CPU limit of one cgroup directory, in cores; infinity if it has none."""
    if (folder / "cpu.max").exists():  # version 2
        quota, period = (folder / "cpu.max").read_text().split()
    elif (folder / "cpu.cfs_quota_us").exists():
        quota, period = ((folder / f"cpu.cfs_{name}_us").read_text().strip() for name in ("quota", "period"))
    else:
        return inf
    return inf if quota in ("max", "-1") else int(quota) / int(period)
