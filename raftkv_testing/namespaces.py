"""Private hosts for tests, on a network that can be cut and made lossy.

    with Network(["node1", "node2", "node3"]) as network:
        host = network.hosts["node1"]
        ... start a process with `host.enter` before its command, listening on `host.address` ...
        network.cut("node1", "node2")       # drops packets from node1 to node2, but not the other way
        network.lose(10)                    # percent of all packets
        network.heal()

Each host is a network namespace with one device. The device's other end is a port of a bridge, in a namespace between
the hosts, where a packet filter drops packets silently, like a bad cable. Helper processes keep the namespaces open
and end with this process. Needs root.
"""

from __future__ import annotations

import ctypes
import ipaddress
import os
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Final

__all__ = ["Host", "NamespaceHolder", "Network", "entered"]

_CLONE_NEWNET: Final = 0x40000000
_SUBNET: Final = ipaddress.IPv4Network("10.77.0.0/24")

_LOAD, _EQUAL, _GREATER, _RETURN = 0x20, 0x15, 0x25, 0x06
"""Instructions of the classic packet filter."""
_PROTOCOL, _RANDOM, _TARGET = 0xFFFFF000, 0xFFFFF038, 0xFFF00010
"""Values that they load: the Ethernet type, a random word, the IP header's destination."""
_IPV4: Final = 0x0800
_PASS, _DROP = 0, 2


@contextmanager
def entered(netns: Path) -> Iterator[None]:
    """Move this thread to another network namespace. Sockets created meanwhile stay there. Raises OSError."""
    libc = ctypes.CDLL(None, use_errno=True)

    def enter(descriptor: int) -> None:
        if libc.setns(descriptor, _CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(netns))

    with ExitStack() as stack:
        own, other = (os.open(path, os.O_RDONLY) for path in ("/proc/thread-self/ns/net", netns))
        stack.callback(os.close, own)
        stack.callback(os.close, other)
        enter(other)
        stack.callback(enter, own)
        yield


class NamespaceHolder:
    """Creates a Linux namespace, and keeps it alive with a helper process.

    `kind` is an option of `unshare`, such as "net". The helper exits when its standard input closes, so it cannot
    outlive this process.
    """

    def __init__(self, kind: str) -> None:
        self._shell = subprocess.Popen(  # noqa: S603 - our own command
            ["unshare", f"--{kind}", "sh", "-c", "echo; exec cat"],  # noqa: S607 - wherever it is
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        assert self._shell.stdout is not None
        assert self._shell.stdout.readline() == b"\n", f"no {kind} namespace is available"
        self.pid: Final = self._shell.pid

    def close(self) -> None:
        with suppress(OSError):
            self._shell.communicate()


class _Namespace(NamespaceHolder):
    """A network namespace that a helper process keeps open."""

    def __init__(self) -> None:
        super().__init__("net")
        self.path: Final = Path(f"/proc/{self.pid}/ns/net")
        self.enter: Final = ("nsenter", f"--net={self.path}")

    def run(self, *command: str) -> None:
        done = subprocess.run([*self.enter, *command], capture_output=True, text=True, check=False)  # noqa: S603
        assert done.returncode == 0, f"{' '.join(command)}: {done.stderr}"


@dataclass
class Host:
    """A namespace and its address in the network."""

    name: str
    address: ipaddress.IPv4Address
    namespace: _Namespace
    port: str
    """The bridge's device that leads to the host."""
    cut_from: set[str] = field(default_factory=set)

    @property
    def netns(self) -> Path:
        return self.namespace.path

    @property
    def enter(self) -> Sequence[str]:
        """Prefix for commands to run on the host."""
        return self.namespace.enter


class Network:
    """A network for the duration of a `with` block."""

    def __init__(self, names: Sequence[str]) -> None:
        self._names = names
        self._loss_percent = 0.0
        self.hosts: dict[str, Host] = {}

    def __enter__(self) -> Network:
        with ExitStack() as stack:
            self._bridge = _Namespace()
            stack.callback(self._bridge.close)
            self._bridge.run("ip", "link", "add", "bridge", "type", "bridge")
            self._bridge.run("ip", "link", "set", "bridge", "up")
            for number, name in enumerate(self._names, 1):
                host = Host(name, _SUBNET[number], _Namespace(), f"port{number}")
                stack.callback(host.namespace.close)
                self._plug_in(host)
                self.hosts[name] = host
            self._stack = stack.pop_all()

        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stack.close()

    def _plug_in(self, host: Host) -> None:
        """Connect the host to the bridge with a veth pair, and give it its address."""
        there = str(host.namespace.pid)
        self._bridge.run(*("ip", "link", "add", host.port, "type", "veth", "peer", "name", "eth0", "netns", there))
        self._bridge.run("ip", "link", "set", host.port, "master", "bridge", "up")
        self._bridge.run("tc", "qdisc", "add", "dev", host.port, "clsact")
        host.namespace.run("ip", "link", "set", "lo", "up")
        host.namespace.run("ip", "address", "add", f"{host.address}/{_SUBNET.prefixlen}", "dev", "eth0")
        host.namespace.run("ip", "link", "set", "eth0", "up")

    def cut(self, sender: str, receiver: str) -> None:
        """Drop all packets from `sender` to `receiver`."""
        self.hosts[sender].cut_from.add(receiver)
        self._filter(self.hosts[sender])

    def part(self, one: str, other: str) -> None:
        """Drop all packets between two hosts, in both directions."""
        self.cut(one, other)
        self.cut(other, one)

    def lose(self, percent: float) -> None:
        """Drop this percentage of all packets, at random."""
        self._loss_percent = percent
        for host in self.hosts.values():
            self._filter(host)

    def heal(self) -> None:
        """Undo all cuts and losses."""
        self._loss_percent = 0.0
        for host in self.hosts.values():
            host.cut_from.clear()
            self._filter(host)

    def _filter(self, host: Host) -> None:
        """Replace the packet filter of a host's port."""
        targets = [int(self.hosts[name].address) for name in sorted(host.cut_from)]
        # pref and handle identify the filter, so that it is replaced atomically.
        self._bridge.run(
            *("tc", "filter", "replace", "dev", host.port, "ingress", "pref", "1", "handle", "1"),
            *("bpf", "direct-action", "bytecode", _program(targets, self._loss_percent)),
        )


def _program(targets: Sequence[int], loss_percent: float) -> str:
    """Return a filter that drops IP packets to `targets` and a share of the others; other protocols, such as ARP,
    pass.

    The result is classic BPF in the text format of `tc`. An instruction is (opcode, instructions to skip if true,
    instructions to skip if false, operand).
    """
    body = [(_LOAD, 0, 0, _TARGET)]
    for number, target in enumerate(targets):
        body.append((_EQUAL, len(targets) - number + 2, 0, target))  # jump to the drop at the end
    body.append((_LOAD, 0, 0, _RANDOM))
    drop_above = 0xFFFFFFFF - int(0xFFFFFFFF * loss_percent / 100)
    body.append((_GREATER, 1, 0, drop_above))
    body += [(_RETURN, 0, 0, _PASS), (_RETURN, 0, 0, _DROP)]
    # Other protocols jump to the second to last instruction, which lets them pass.
    program = [(_LOAD, 0, 0, _PROTOCOL), (_EQUAL, 0, len(body) - 2, _IPV4), *body]
    return ",".join([str(len(program)), *(" ".join(map(str, instruction)) for instruction in program)])
