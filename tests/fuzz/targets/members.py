"""Frames between the members of `pysyncobj`. An input is the number of a scene, then the bytes that a member gets.

The scenes are a stranger that calls, a stranger that is called, and a member that has proved the secret and sends
messages. Messages are decoded but not obeyed: Raft assumes that a member's valid message is true.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import msgspec
from raftkv_consensus_pysyncobj.messages import Forward, Message
from raftkv_consensus_pysyncobj.peer_connection import CONNECTION_ERRORS, PeerError

from plugins.consensus_pysyncobj.tests.rig import entry
from plugins.consensus_pysyncobj.tests.wire_rig import SECRET, Rig
from raftkv_core.commands import check_entry
from raftkv_core.errors import MachineFault
from raftkv_testing.simulation.virtual import run_virtual

EXPECTED = {"heard", "refused"}


def run(data: bytes) -> str:
    return run_virtual(_play(data[0], data[1:])) if data else ""


async def _play(scene: int, data: bytes) -> str:
    if scene & 4:  # one frame, whose length is right
        data = _framed(data)
    rig = Rig(SECRET, SECRET)
    node1, node2 = rig.wires
    heard: list[Message] = []
    node1.on_message = lambda _peer, message: heard.append(message)

    async def answer(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(_framed(msgspec.msgpack.encode(bytes(16))) * (scene >> 3 & 1) + data)
        await asyncio.sleep(1)
        writer.close()

    if scene & 3 == 1:
        await node1.context.network.listen(rig.address, answer)
        with suppress(*CONNECTION_ERRORS, PeerError):
            (await node2.connect("node1", rig.address, "messages")).close()
    else:
        await node1.listen()
        connection = await (node2.connect("node1", rig.address, "messages") if scene & 3 else rig.raw())
        for part in (data[: scene >> 3], data[scene >> 3 :]):
            connection.write(part)
            await asyncio.sleep(0.1)
        connection.close()
    await asyncio.sleep(3)
    assert not node1._accepted, "a connection outlives its peer"
    assert not rig.heard, rig.heard
    for message in heard:
        if isinstance(message, Forward):
            with suppress(MachineFault):
                check_entry(message.data)
    return "heard" if heard else "refused"


def _framed(data: bytes) -> bytes:
    return len(data).to_bytes(4, "big") + data


def seeds() -> Iterator[bytes]:
    lines = Path(__file__).parents[2].joinpath("released/pysyncobj-protocol-1.txt").read_text().splitlines()
    for line in [*lines, msgspec.msgpack.encode(Forward(1, 1, entry(2, 1).data)).hex()]:
        message = bytes.fromhex(line.split()[0])
        if " Hello(" in line or " Welcome(" in line:
            yield from (bytes([scene]) + message for scene in (4, 5, 13))
        else:
            yield from (b"\6\x91" + message, b"\x2a" + _framed(b"\x91" + message) * 2)
