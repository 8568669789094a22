"""Faults that leave a member running but slow or half-connected, for the soak and for `benchmarks.failover`.

    with FAULTS["slow disk"](Victim(network, "node1", pids, peer_port)):
        ...

They work on any server, and need root, nftables and strace.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from raftkv_testing.namespaces import Host, Network
from raftkv_testing.waiting import wait_for

__all__ = ["FAULTS", "LARGE_VALUE", "Victim", "firewall"]

PACKET_BYTES_MAX: Final = 1_400
LARGE_VALUE: Final = bytes(3_000)
"""A value whose log entry needs packets large enough for `drop_large_packets` to drop."""


class Victim(NamedTuple):
    network: Network
    name: str
    pids: Sequence[int]
    """The member's processes that write to disk."""
    peer_port: int

    @property
    def host(self) -> Host:
        return self.network.hosts[self.name]


@contextmanager
def firewall(host: Host, *rules: str) -> Iterator[None]:
    """Apply nftables rules to the packets that a host receives from other hosts."""
    chain = "".join(f"iifname eth0 {rule}; " for rule in rules)
    _run(host, "nft", f"table ip wall {{ chain in {{ type filter hook input priority 0; {chain}}}; }}")
    try:
        yield
    finally:
        _run(host, "nft", "delete table ip wall")


def _run(host: Host, *command: str) -> str:
    return subprocess.check_output([*host.enter, *command], text=True)  # noqa: S603 - our own command line


@contextmanager
def _dropping(victim: Victim, matches: Sequence[str]) -> Iterator[None]:
    """Drop matching packets from and to the victim. The receiver drops them, or the sender would get an error."""
    rules = [f"ip {end} {victim.host.address} {match} drop" for end in ("saddr", "daddr") for match in matches]
    with ExitStack() as stack:
        for host in victim.network.hosts.values():
            stack.enter_context(firewall(host, *rules))
        yield


@contextmanager
def delay_fsyncs(seconds: float, victim: Victim) -> Iterator[None]:
    """Delay each of the victim's fsyncs by `seconds`, using strace. Tracing also slows its other system calls."""
    calls = "fsync,fdatasync,msync"
    command = ["strace", "-qq", "-f", "-o", os.devnull, f"--trace={calls}", f"--inject={calls}:delay_exit={seconds}s"]
    with subprocess.Popen([*command, *(f"--attach={pid}" for pid in victim.pids)]) as tracer:  # noqa: S603
        try:
            wait_for(lambda: all(map(_is_traced, victim.pids)), "strace to attach")
            yield
            if tracer.poll() is not None:
                raise RuntimeError("strace ended early, so the disk was not slow")
        finally:
            tracer.terminate()


def _is_traced(pid: int) -> bool:
    """Whether a tracer is attached to the process, or the process has exited."""
    with suppress(FileNotFoundError, ProcessLookupError):
        status = Path(f"/proc/{pid}/status").read_text()
        return "TracerPid:\t0\n" not in status or "zombie" in status
    return True


def drop_large_packets(victim: Victim) -> AbstractContextManager[None]:
    """Simulate an MTU black hole: drop large packets from and to the victim, but let heartbeats pass."""
    return _dropping(victim, [f"meta length > {PACKET_BYTES_MAX}"])


def block_peer_port(victim: Victim) -> AbstractContextManager[None]:
    """Drop packets to the victim's Raft port. The victim can still connect to the other members."""
    return firewall(victim.host, f"tcp dport {victim.peer_port} drop")


def forget_connections(victim: Victim) -> AbstractContextManager[None]:
    """Drop the packets of the victim's open connections, as a restarted NAT would. New connections work."""
    ports = set()
    for line in _run(victim.host, "ss", "-Htn", "state", "established", "src", str(victim.host.address)).splitlines():
        ports.add(max(int(end.rpartition(":")[2]) for end in line.split()[2:4]))  # the caller's ephemeral port
    listed = ", ".join(map(str, ports))
    return _dropping(victim, [f"tcp {end} {{ {listed} }}" for end in ("sport", "dport")])


FAULTS: Final[dict[str, Callable[[Victim], AbstractContextManager[None]]]] = {
    "slow disk": partial(delay_fsyncs, 0.5),
    "very slow disk": partial(delay_fsyncs, 2.5),
    "dropped large packets": drop_large_packets,
    "blocked peer port": block_peer_port,
    "silent connections": forget_connections,
}
