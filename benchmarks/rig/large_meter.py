"""Measures one step of `benchmarks.large`: CPU time, private memory, disk usage and write latency."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Final

import grpc

from benchmarks.rig.large_data import Data
from benchmarks.rig.large_nodes import Member
from benchmarks.rig.processes import command_line, cpu_seconds, processes, proportional_memory_mib
from raftkv_server.process.launch_commands import NODE_MODULE

__all__ = ["COMMAND", "Meter", "Step", "measuring"]

COMMAND: Final = "command"
SAMPLE_S: Final = 0.5
WRITES_PER_S: Final = 20


@dataclass
class Step:
    """The measurements of one step.

    The dicts are keyed by member name, or by `COMMAND` for the step's CLI command.
    """

    wall_s: float = 0.0
    cpu_s: dict[str, dict[str, float]] = field(default_factory=dict)
    """Each member's CPU seconds, by kind of process."""
    memory_mib: dict[str, float] = field(default_factory=dict)
    """Each member's peak private memory, summed over its processes."""
    disk_bytes: dict[str, int] = field(default_factory=dict)
    """The peak size of each member's data directory."""
    elections: int = 0
    writes: int = 0
    failed_writes: int = 0
    slowest_write_s: float = 0.0

    def cpu_of(self, *names: str) -> float:
        """Return the total CPU time of the named members, by default of all."""
        return sum(sum(self.cpu_s.get(name, {}).values()) for name in names or self.cpu_s)


class Meter:
    """Samples the members' CPU time, memory and disk usage.

    If a member's process exits, its CPU time since the last sample is missed. A command's CPU time is exact.
    """

    def __init__(self, members: Sequence[Member]) -> None:
        self.step = Step()
        self._members = members
        self._command = 0
        self._last: dict[tuple[str, int], tuple[str, float]] = {}
        self.sample()
        self._first = dict(self._last)

    def run(self, argv: Sequence[str] | None) -> None:
        """Run a command as part of the step, if there is one."""
        if argv is None:
            return
        with tempfile.TemporaryFile("w+") as output, subprocess.Popen(argv, stdout=output, stderr=output) as command:
            self._command = command.pid
            try:
                _pid, status, used = os.wait4(command.pid, 0)
            except BaseException:
                command.terminate()
                raise
            self._command = 0
            if status:
                output.seek(0)
                sys.exit(f"{' '.join(argv)} failed:\n{output.read()[-2_000:]}")
        self.step.cpu_s[COMMAND] = {COMMAND: used.ru_utime + used.ru_stime}

    def sample(self) -> None:
        step = self.step
        for member in self._members:
            with suppress(OSError, IndexError):  # a process has exited meanwhile
                pids = processes(member.process.pid) if member.process else []
                self._last |= {(member.name, pid): (_kind(pid), cpu_seconds(pid)) for pid in pids}
                self._note_memory(member.name, pids)
            step.disk_bytes[member.name] = max(step.disk_bytes.get(member.name, 0), member.disk_bytes())
        if self._command:
            with suppress(OSError, IndexError):
                self._note_memory(COMMAND, [self._command])

    def _note_memory(self, name: str, pids: list[int]) -> None:
        mib = sum(proportional_memory_mib(pid, with_files=False) for pid in pids)
        self.step.memory_mib[name] = max(self.step.memory_mib.get(name, 0.0), mib)

    def finish(self) -> None:
        self.sample()
        for (name, pid), (kind, seconds) in self._last.items():
            by_kind = self.step.cpu_s.setdefault(name, defaultdict(float))
            by_kind[kind] += seconds - self._first.get((name, pid), ("", 0.0))[1]


def _kind(pid: int) -> str:
    line = command_line(pid)
    program = line.partition(" ")[0].rpartition("/")[2].removeprefix("raftkv-")
    return "node" if NODE_MODULE in line else program if program in ("sidecar", "etcd") else "others"


@contextmanager
def measuring(members: Sequence[Member], data: Data, leader: Member | None = None) -> Iterator[Meter]:
    """Measure the block. With a `leader`, a client writes there meanwhile, and elections are counted."""
    term = leader.status().raftTerm if leader else 0
    meter, began, ended = Meter(members), time.monotonic(), threading.Event()
    step = meter.step

    def sample() -> None:
        while not ended.wait(SAMPLE_S):
            meter.sample()

    def write() -> None:
        while leader and not ended.wait(1 / WRITES_PER_S):
            sent = time.monotonic()
            try:
                leader.put(data.any_small_key())
            except grpc.RpcError as error:
                print(f"a write failed: {error.details()}", file=sys.stderr)
                step.failed_writes += 1
            step.writes += 1
            step.slowest_write_s = max(step.slowest_write_s, time.monotonic() - sent)

    with ThreadPoolExecutor(2) as pool:
        jobs = pool.submit(sample), pool.submit(write)
        try:
            yield meter
        finally:
            ended.set()
        for job in jobs:
            job.result()
    step.wall_s = time.monotonic() - began
    meter.finish()
    step.elections = leader.status().raftTerm - term if leader else 0
