"""A `Network` whose links have a round trip, a limited rate and a loss that `heal` does not end.

    with DistantNetwork(NAMES) as network:
        network.shape(Link(round_trip_s=0.2, rate_bits=20e6))

A relay of TCP connections would hide slow start and retransmissions, and many kernels lack netem. So each host's
cable is a pair of TAP devices, and a process carries the frames between them. Needs root and /dev/net/tun.
"""

from __future__ import annotations

import fcntl
import heapq
import itertools
import math
import multiprocessing
import os
import random
import select
import struct
import time
from collections.abc import Sequence
from contextlib import ExitStack
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple

from raftkv_testing.namespaces import Host, Network, entered

__all__ = ["DistantNetwork", "Link"]

TUNSETIFF, TAP_WITHOUT_HEADER = 0x400454CA, 0x1002
FRAME_BYTES_MAX = 2_048
QUEUE_S = 0.05
"""An uplink drops a frame that would wait longer, like a router with a full buffer."""


class Link(NamedTuple):
    round_trip_s: float = 0.0
    rate_bits: float = math.inf
    """Bits a second that a host can send, to all others together."""
    loss: float = 0.0
    """Fraction of the frames from a host that are lost."""


class DistantNetwork(Network):
    def __init__(self, names: Sequence[str]) -> None:
        super().__init__(names)
        self._cables: dict[str, Connection] = {}
        self._carriers = ExitStack()

    def __exit__(self, *error: object) -> None:
        self._carriers.close()
        super().__exit__(*error)

    def shape(self, link: Link, *, only: str = "") -> None:
        """Set the links between all hosts, or `only` those between one host and the others."""
        for name, cable in self._cables.items():
            if only:
                cable.send(link if name == only else Link())
            else:  # each path has two cables
                cable.send(link._replace(round_trip_s=link.round_trip_s / 2))
            cable.recv()

    def _plug_in(self, host: Host) -> None:
        context = multiprocessing.get_context("spawn")
        cable, far_end = context.Pipe()
        carrier = context.Process(
            target=_carry, args=(far_end, host.netns, self._bridge.path, host.port), daemon=True
        )
        with far_end:
            carrier.start()
        self._carriers.callback(carrier.join)
        self._cables[host.name] = self._carriers.enter_context(cable)
        cable.recv()
        self._bridge.run("ip", "link", "set", host.port, "master", "bridge", "up")
        self._bridge.run("tc", "qdisc", "add", "dev", host.port, "clsact")
        host.namespace.run("ip", "link", "set", "lo", "up")
        host.namespace.run("ip", "address", "add", f"{host.address}/32", "dev", "eth0")
        host.namespace.run("ip", "link", "set", "eth0", "up")
        host.namespace.run("ip", "route", "add", "default", "dev", "eth0", "congctl", "cubic")
        cable.send("up")


def _open_tap(netns: Path, name: str) -> int:
    with entered(netns):
        device = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), TAP_WITHOUT_HEADER))
    return device


def _carry(control: Connection, host_netns: Path, bridge_netns: Path, port: str) -> None:
    """Carry frames between a host and its port of the bridge, until `control` is closed."""
    host, bridge = _open_tap(host_netns, "eth0"), _open_tap(bridge_netns, port)
    control.send("created")
    control.recv()  # the devices are up
    link, uplink_free_at, order = Link(), 0.0, itertools.count()
    choice = random.Random(port)
    in_flight: list[tuple[float, int, int, bytes]] = []
    while True:
        timeout_s = max(0, in_flight[0][0] - time.monotonic()) if in_flight else None
        for source in select.select([control, host, bridge], [], [], timeout_s)[0]:
            if source is control:
                try:
                    link = control.recv()
                except EOFError:
                    return
                control.send("shaped")
                continue
            frame, sent_at = os.read(source, FRAME_BYTES_MAX), time.monotonic()
            if source == host:
                if uplink_free_at > sent_at + QUEUE_S or choice.random() < link.loss:
                    continue
                sent_at = uplink_free_at = max(sent_at, uplink_free_at) + 8 * len(frame) / link.rate_bits
            target = bridge if source == host else host
            heapq.heappush(in_flight, (sent_at + link.round_trip_s / 2, next(order), target, frame))
        while in_flight and in_flight[0][0] <= time.monotonic():
            _due_at, _order, target, frame = heapq.heappop(in_flight)
            os.write(target, frame)
