"""Starts the cluster for one side of a comparison."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from benchmarks.rig.peers import etcd, etcd_urls, raftkv
from benchmarks.rig.processes import etcd_processes
from benchmarks.rig.work import Server
from raftkv_testing.ports import free_block
from tools.go.programs import ROOT

__all__ = ["ETCD_ARM", "Arm", "start_arm"]


@dataclass(frozen=True)
class Arm:
    """One side of a comparison: the code that its cluster runs, and how it differs from the defaults."""

    name: str
    tree: Path = ROOT
    settings: Callable[[Path, str], Mapping[str, str]] | None = None
    """Returns the nodes' environment variables, given a scratch directory and the consensus engine."""
    prepare: Callable[[Server], None] | None = None
    """Runs before the measurements."""
    verify: Callable[[Server], None] | None = None
    """Runs after the measurements, and exits if they are invalid."""
    work: Mapping[str, Any] = field(default_factory=dict)
    """Fields to replace in each workload."""


ETCD_ARM: Final = Arm("etcd")


@contextmanager
def start_arm(arm: Arm, engine: str) -> Iterator[Server]:
    """Run three nodes during the block, or one node if `engine` is "solo"."""
    nodes = 1 if engine == "solo" else 3
    with tempfile.TemporaryDirectory(prefix="raftkv-bench-") as name:
        folder = Path(name)
        if arm is ETCD_ARM:
            with etcd(folder, nodes) as members:
                yield Server(arm.name, members[0], members[0], tuple(etcd_processes()), tuple(members))
            return
        port = free_block(range(nodes))
        settings = arm.settings(folder, engine) if arm.settings else {}
        with raftkv(folder, "lmdb", nodes, engine, arm.tree, etcd_port=port, settings=settings) as (urls, process):
            members = etcd_urls(urls, port)
            yield Server(arm.name, members[0], urls[0], (process.pid,), tuple(members), tuple(urls), arm.tree)
