"""Reads the CPU limit that a container or a systemd unit has put on this process."""

from __future__ import annotations

from collections.abc import Iterator
from math import inf
from pathlib import Path

__all__ = ["cpu_limit"]


def cpu_limit(process: Path = Path("/proc/self")) -> float:
    """Return the lowest limit of the process's cgroup and its parents, in cores; infinity if none can be read."""
    try:
        return min(map(_read_limit, _find_cgroup_directories(process)), default=inf)
    except (OSError, ValueError, ZeroDivisionError):
        # This system has no cgroups, or hides them.
        return inf


def _find_cgroup_directories(process: Path) -> Iterator[Path]:
    """Yield the directories of a process's CPU cgroup and of its ancestors. `process` is its directory in /proc."""
    group_by_filesystem = _read_cpu_groups(process)
    for line in (process / "mountinfo").read_text(errors="surrogateescape").splitlines():
        # Each line is "ID PARENT DEVICE ROOT MOUNT_POINT … - FILESYSTEM …"; see proc(5).
        mount, _, filesystem = line.partition(" - ")
        root, mount_point = mount.split()[3:5]
        group = group_by_filesystem.get(filesystem.partition(" ")[0])
        # A container mounts only a subtree of the cgroups, which may not include this group.
        if group is not None and group.is_relative_to(root):
            relative_group = group.relative_to(root)
            yield from (Path(mount_point, each) for each in (relative_group, *relative_group.parents))


def _read_cpu_groups(process: Path) -> dict[str, Path]:
    """Return the process's CPU cgroup by file system type: "cgroup" for version 1, "cgroup2" for version 2."""
    group_by_filesystem = {}
    for line in (process / "cgroup").read_text(errors="surrogateescape").splitlines():
        _number, controllers, name = line.split(":", 2)
        is_version_2 = not controllers
        if is_version_2:
            group_by_filesystem["cgroup2"] = Path(name)
        elif "cpu" in controllers.split(","):
            group_by_filesystem["cgroup"] = Path(name)
    return group_by_filesystem


def _read_limit(directory: Path) -> float:
    """Return the CPU limit of one cgroup directory, in cores; infinity if it has none."""
    version_2_file = directory / "cpu.max"
    if version_2_file.exists():
        quota, period = version_2_file.read_text().split()
    elif (directory / "cpu.cfs_quota_us").exists():
        quota = (directory / "cpu.cfs_quota_us").read_text().strip()
        period = (directory / "cpu.cfs_period_us").read_text().strip()
    else:
        return inf
    return inf if quota in ("max", "-1") else int(quota) / int(period)
