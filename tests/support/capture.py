"""Records every packet on the loopback device of a network namespace that the test has made. Needs root."""

from __future__ import annotations

import socket
import struct
import threading
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from raftkv_testing.deployment import DEADLINE_S
from raftkv_testing.namespaces import entered

__all__ = ["Capture", "capturing"]

ALL_PROTOCOLS = 3
SO_RCVBUFFORCE = 33
SOL_PACKET, PACKET_STATISTICS = 263, 6
BUFFER_BYTES = 256 << 20
END = b"the end of the capture"


class Capture:
    """What was sent."""

    def __init__(self) -> None:
        self._flows: defaultdict[tuple[int, ...], bytearray] = defaultdict(bytearray)
        """TCP's payload by source and destination port, so that text is found across packets; the rest under ()."""

    def add(self, packet: bytes) -> None:
        if packet[0] >> 4 == 4 and packet[9] == socket.IPPROTO_TCP:
            segment = packet[4 * (packet[0] & 15) :]
            self._flows[struct.unpack_from("!HH", segment)] += segment[4 * (segment[12] >> 4) :]
        else:
            self._flows[()] += packet

    def __contains__(self, text: bytes) -> bool:
        return any(text in flow for flow in self._flows.values())

    def sent_to(self, port: int) -> list[bytes]:
        """Return what each connection has sent to a port."""
        return [bytes(flow) for ports, flow in self._flows.items() if ports[1:] == (port,) and flow]


@contextmanager
def capturing(netns: Path) -> Iterator[Capture]:
    """The capture is complete after the block, which fails if the kernel has dropped a packet."""
    capture = Capture()
    with entered(netns):
        tap = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)

    def record() -> None:
        packet = b""
        while not packet.endswith(END):
            packet, (_device, _protocol, direction, *_) = tap.recvfrom(1 << 18)
            if direction != socket.PACKET_OUTGOING:  # loopback shows each packet twice
                capture.add(packet)

    with tap:
        tap.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, BUFFER_BYTES)
        tap.bind(("lo", ALL_PROTOCOLS))
        thread = threading.Thread(target=record, daemon=True)
        thread.start()
        try:
            yield capture
        finally:
            with entered(netns), socket.socket(type=socket.SOCK_DGRAM) as last:
                last.bind(("127.0.0.1", 0))
                last.sendto(END, last.getsockname())
            thread.join(DEADLINE_S)
        _received, dropped = struct.unpack("II", tap.getsockopt(SOL_PACKET, PACKET_STATISTICS, 8))
        assert not thread.is_alive(), "the capture did not reach its end"
        assert not dropped, f"{dropped} packets are missing from the capture"
