"""The prerequisites that a test may require of the machine.

A missing prerequisite is the only valid reason to skip.

A test declares its prerequisites with a mark, and is skipped with the reason given here if one is missing:

    @pytest.mark.needs("loop_devices", "root")

Any other skip fails the run. Every environment has all plugins of this repository.
"""

from __future__ import annotations

import functools
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import NamedTuple

from tools import sidecar
from tools.go.programs import DownloadError
from tools.testing.interpreters import find_conda

__all__ = ["MACHINE", "Need", "missing", "postgresql_programs"]


class Need(NamedTuple):
    """A prerequisite of a test. `present` checks whether the machine has it, and `reason` is the skip message."""

    reason: str
    present: Callable[[], bool]


def _runs(*command: str) -> bool:
    try:
        return subprocess.run(command, capture_output=True, timeout=30, check=False).returncode == 0  # noqa: S603
    except (OSError, subprocess.TimeoutExpired):
        return False


def _has_sidecar() -> bool:
    """Build the sidecar if necessary. Only a failed download excuses it; a compile error raises RuntimeError."""
    try:
        if sidecar.faults():
            sidecar.install()
    except DownloadError:
        return False
    return True


def postgresql_programs() -> Path | None:
    """Return the folder with `initdb`, which Debian keeps out of PATH."""
    found = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    return None if found is None else Path(found).resolve().parent


_FILTER = (
    "ip link add bridge type bridge && ip link add one type veth peer name two && ip link set one master bridge && "
    "tc qdisc add dev one clsact && tc filter add dev one ingress bpf direct-action bytecode '1,6 0 0 0' && "
    "tc qdisc add dev two root tbf rate 1mbit burst 1600 latency 400ms"
)
"""The commands used by raftkv_testing.namespaces and tests/robustness/faults.py."""

_OVERLAY = (
    "mount -t tmpfs x /mnt; mkdir /mnt/upper /mnt/work; "
    "mount -t overlay x -o lowerdir=/etc,upperdir=/mnt/upper,workdir=/mnt/work /etc"
)

MACHINE: Mapping[str, Need] = {
    "root": Need("needs root", lambda: os.geteuid() == 0),
    "namespaces": Need("needs network namespaces", lambda: _runs("unshare", "--net", "true")),
    "packet_filters": Need(
        "needs packet filters and slow lines between network namespaces (ip and tc of iproute2), and time namespaces",
        lambda: _runs("unshare", "--net", "--time", "sh", "-c", _FILTER),
    ),
    "safe_path": Need("needs Python 3.11", lambda: hasattr(sys.flags, "safe_path")),
    "budget_python": Need(
        "needs Python 3.15, whose bytecodes the budget counts", lambda: sys.version_info[:2] == (3, 15)
    ),
    "fuse": Need("needs /dev/fuse", lambda: os.access("/dev/fuse", os.W_OK)),
    "tun": Need("needs /dev/net/tun", lambda: os.access("/dev/net/tun", os.W_OK)),
    "loop_devices": Need("needs loop devices", lambda: _runs("losetup", "--find")),
    "go": Need("needs Go", lambda: shutil.which("go") is not None),
    "sidecar": Need("needs the sidecar, but Go or its modules could not be downloaded", _has_sidecar),
    "mount": Need(
        "needs to mount file systems", lambda: _runs("unshare", "--mount", "mount", "-t", "tmpfs", "x", "/mnt")
    ),
    "overlays": Need("needs overlay file systems", lambda: _runs("unshare", "--mount", "sh", "-ec", _OVERLAY)),
    "systemd": Need("needs systemd-analyze", lambda: shutil.which("systemd-analyze") is not None),
    "hosts": Need(
        "needs debootstrap, systemd-nspawn, ssh and cgroup v1",
        lambda: (
            all(map(shutil.which, ("debootstrap", "systemd-nspawn", "ssh")))
            and Path("/sys/fs/cgroup/cpu/cpu.shares").exists()
        ),
    ),
    "hosts_python": Need(
        "needs python3.11 with pip, as the hosts have", lambda: _runs("python3.11", "-m", "pip", "--version")
    ),
    "kubelet": Need(
        "needs kubelet, coredns, apt-get and micromamba",
        lambda: all(map(shutil.which, ("kubelet", "coredns", "apt-get", "micromamba"))),
    ),
    "helm": Need("needs Helm", lambda: shutil.which("helm") is not None),
    "promtool": Need("needs Prometheus' promtool", lambda: shutil.which("promtool") is not None),
    "strace": Need("needs strace", lambda: _runs("strace", "-e", "trace=none", "true")),
    "valgrind": Need("needs valgrind", lambda: shutil.which("valgrind") is not None),
    "wrk": Need("needs wrk", lambda: shutil.which("wrk") is not None),
    "age": Need("needs age and zstd", lambda: all(map(shutil.which, ("age", "zstd")))),
    "curl": Need("needs curl", lambda: shutil.which("curl") is not None),
    "openssl": Need("needs openssl", lambda: shutil.which("openssl") is not None),
    "etcdctl": Need("needs etcdctl", lambda: shutil.which("etcdctl") is not None),
    "postgresql": Need("needs PostgreSQL's server", lambda: postgresql_programs() is not None),
    "user_namespaces": Need("needs user namespaces", lambda: _runs("unshare", "--user", "--map-user=65534", "true")),
    "chromium": Need("needs Chromium", lambda: shutil.which("chromium") is not None),
    "conda": Need("needs micromamba, mamba or conda", lambda: find_conda(os.environ) is not None),
    "wine": Need("needs Wine and GNU ld", lambda: all(map(shutil.which, ("wine", "wineserver", "ld")))),
    "npm": Need("needs Node.js and npm", lambda: shutil.which("npm") is not None),
    "nginx": Need("needs nginx and jq", lambda: all(map(shutil.which, ("nginx", "jq")))),
    "nft": Need("needs nftables", lambda: shutil.which("nft") is not None),
    "zsh": Need("needs zsh", lambda: shutil.which("zsh") is not None),
    "fish": Need("needs fish", lambda: shutil.which("fish") is not None),
    "etcd": Need("needs etcd to compare with", lambda: shutil.which("etcd") is not None),
    "kubernetes": Need(
        "needs kube-apiserver and kubectl", lambda: all(map(shutil.which, ("kube-apiserver", "kubectl")))
    ),
}


@functools.cache
def missing(name: str) -> str | None:
    """Return the reason to skip a test that needs `name`; None if the machine has it."""
    need = MACHINE.get(name)
    if need is None:
        raise ValueError(f"tools/testing/needs.py has no '{name}', only {', '.join(MACHINE)}")
    return None if need.present() else need.reason
