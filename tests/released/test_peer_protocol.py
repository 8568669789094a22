"""Members of a cluster may run different releases for as long as an upgrade takes: what they say to each other stays
as it was recorded. With the engine `pysyncobj`, a frame may get optional fields at its end; else the protocol gets
another number, and its frames another file. With `sidecar`, messages may get new fields, and what is around them is
in sidecar/internal/peers/release_compatibility_test.go.
"""

from __future__ import annotations

import asyncio
import random
import re
import time
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from raftkv_core.interfaces.consensus import Identity, MemberStatus
from raftkv_core.values import Finding
from raftkv_server.node.corruption.peer_rpc import pull_snapshot, query_health, request_scrub

HERE = Path(__file__).parent


def test_health_finding_fields_remain_strings_for_older_leaders() -> None:
    """A leader of 0.1.4 ignores the whole status of a member that catches up, if one of its findings has more."""
    assert {type(value) for value in Finding("check", "note", "summary", "remedy")} == {str}


def test_scrub_and_snapshot_requests_keep_their_encoding() -> None:
    """From 0.1.5 on, members ask each other for these on either engine. An empty chunk ends a copy."""
    asked, answers = [], [[b"", ""], [b"chunk", ""], [b"", ""]]

    async def ask_member(_node_id: str, request: bytes, _timeout_s: float) -> bytes:
        asked.append(msgspec.msgpack.decode(request))
        return msgspec.msgpack.encode(answers.pop(0))

    async def repair() -> list[bytes]:
        engine = SimpleNamespace(ask_member=ask_member)
        await request_scrub(engine, "n2")
        return [chunk async for chunk in pull_snapshot(engine, "n2")]

    assert asyncio.run(repair()) == [b"chunk"]
    copy_id = asked[1][1]
    assert asked == [["scrub"], ["pull", copy_id, True], ["pull", copy_id, False]]


def test_health_requests_and_reports_keep_their_encoding() -> None:
    """From 0.1.8 on, a member requests another member's health report, directly or through a third."""
    report = {
        "impairment": ("cannot_commit", "a detail"),
        "is_known": True,
        "can_lead": True,
        "fsyncs_s": (0.5,),
        "idle_s": 1.5,
        "leader_priority": 2,
        "leader_held_s": 3,
    }
    requests = []

    async def ask_member(node_id: str, request: bytes, _timeout_s: float) -> bytes:
        requests.append((node_id, msgspec.msgpack.decode(request)))
        return msgspec.msgpack.encode([msgspec.msgpack.encode(report), ""])

    for via in ("", "n3"):
        received = asyncio.run(query_health(SimpleNamespace(ask_member=ask_member), "n2", 1.0, via))
        assert report.items() <= msgspec.to_builtins(received).items()
    assert requests == [("n2", ["health", ""]), ("n3", ["health", "n2"])]


# ---------------------------------------------------------------- pysyncobj

PACKAGE = "raftkv_consensus_pysyncobj"
PROTOCOL = 1
RECORDED = (
    (HERE / f"pysyncobj-protocol-{PROTOCOL}.txt").read_text().replace("Standing", "BootstrapStatus").splitlines()
)
"""Each line is a frame in hexadecimal digits, and what it says. Class names are not sent, and one has changed."""
EXTENDED = {"Append", "Hello", "ReadIndex", "Welcome"}
"""Frames to which 0.1.5 or 0.1.7 added a last field, which earlier releases skip."""


def extended(frame: str) -> str:
    """Return a recorded array with one more field, which is nil."""
    return f"{int(frame[:2], 16) + 1:x}{frame[2:]}c0"


def kinds() -> dict[str, type[msgspec.Struct]]:
    """Everything that is sent as an array of fields, by its name."""
    modules = [
        import_module(f"{PACKAGE}.{name}") for name in ("messages", "handshake", "bootstrap", "snapshot_transfer")
    ]
    found = [each for module in modules for each in vars(module).values() if isinstance(each, type)]
    return {each.__name__: each for each in found if issubclass(each, msgspec.Struct) and each.__struct_fields__}


@pytest.mark.parametrize("line", RECORDED, ids=lambda line: line.partition(" ")[2].partition("(")[0])
def test_recorded_frames_keep_their_encoding(line: str) -> None:
    """Each field has the meaning that it had, and the same message the same bytes."""
    frame, _, meaning = line.partition(" ")
    message = msgspec.msgpack.decode(bytes.fromhex(frame), type=kinds()[meaning.partition("(")[0]])
    assert message == eval(meaning, kinds())
    is_older = type(message).__name__ in EXTENDED and msgspec.structs.astuple(message)[-1] is None
    assert msgspec.msgpack.encode(message).hex() == (extended(frame) if is_older else frame)


def test_every_frame_type_has_a_recorded_sample() -> None:
    """The samples cover the frame types of the current protocol version."""
    assert import_module(f"{PACKAGE}.handshake").PROTOCOL == PROTOCOL
    assert {line.partition(" ")[2].partition("(")[0] for line in RECORDED} == set(kinds())


MEMBERS = "82a26e3192a3613a31a26431a26e3292a3623a32a0"
STATUSES = (
    "9186a76e6f64655f6964a26e31a761646472657373a3613a31a4726f6c65a66c6561646572a9726561636861626c65c3"
    "ab6d617463685f696e64657807a36c616700"
)


def test_member_lists_keep_their_encoding() -> None:
    """Who they are, in the log and in the store; how they are, in the leader's answer, which may say more."""
    members = import_module(f"{PACKAGE}.membership")
    told = {"n1": "a:1", "n2": "b:2"}, {"n1": "d1"}
    assert members.encode_members(*told).hex() == MEMBERS
    assert members.decode_members(bytes.fromhex(MEMBERS)) == told
    how = [MemberStatus("n1", "a:1", "leader", True, 7, 0)]
    assert msgspec.msgpack.decode(bytes.fromhex(STATUSES), type=list[MemberStatus]) == how
    (now,), (then,) = (
        msgspec.msgpack.decode(each) for each in (msgspec.msgpack.encode(how), bytes.fromhex(STATUSES))
    )
    assert then.items() <= now.items()


def test_peer_status_request_keeps_its_encoding() -> None:
    """From 0.1.3 on, a negative id in `MembersAsked` asks for it, and the answer has this code."""
    assert import_module(f"{PACKAGE}.peer_status").DESCRIBED == "described"
    assert msgspec.msgpack.encode(kinds()["MembersAsked"](~36)).hex() == "92a76d656d62657273d0db"


CALLER = (
    "0000007e9b01a6726166746b76d9206363636363636363636363636363636363636363636363636363636363636363a26e31a3613a31"
    "a26e32a86d65737361676573a26431c407686973746f7279c410f5b165224a58b791df6af1d8303e61cdc42072d226775936de3d8732"
    "c874b2852e2a5af04ca6d8a62f0f0cbf914599783041"
)
CALLED = (
    "00000012c41073a9bef499bbf4dc7bd2a4f2c8af5bd90000002793a0a26432c4201191497e8e7cc57f33e7971da60cb0622aed209e8e"
    "39470c0092b1b65a9bfe6f"
)


class Noted:
    """The writer of one end, for the other to read."""

    def __init__(self, reader: asyncio.StreamReader) -> None:
        self.reader = reader
        self.said = b""

    def write(self, data: bytes) -> None:
        self.said += data
        self.reader.feed_data(data)

    def is_closing(self) -> bool:
        return False


def test_peer_handshake_keeps_its_encoding() -> None:
    """The same bytes from both, so also the proof that they know the secret."""
    connection, handshake = (import_module(f"{PACKAGE}.{name}") for name in ("peer_connection", "handshake"))

    def member(number: int) -> object:
        identity = Identity(f"n{number}", "raftkv", "c" * 32, "h" * 32, f"d{number}")
        context = SimpleNamespace(
            identity=identity, advertise=f"a:{number}", random=random.Random(number), clock=time
        )
        return handshake.Handshaker(context, b"secret", history_id=lambda: b"history")

    async def meet() -> list[str]:
        ends = [asyncio.StreamReader(), asyncio.StreamReader()]
        caller, called = Noted(ends[1]), Noted(ends[0])
        await asyncio.gather(
            member(1).initiate(connection.PeerConnection(ends[0], caller), "n2", "messages"),
            member(2).accept(connection.PeerConnection(ends[1], called)),
        )
        return [said.hex() for said in (caller.said, called.said)]

    challenge, welcome = CALLED.split("00000027")
    hello = CALLER.removeprefix("0000007e")
    assert asyncio.run(meet()) == [f"0000007f{extended(hello)}", f"{challenge}00000028{extended(welcome)}"]


# ---------------------------------------------------------------- sidecar

SIDECAR = HERE.parent.parent / "plugins/consensus_sidecar_grpc"
PROTOS = (SIDECAR / "proto/consensus.proto", SIDECAR / "sidecar/internal/peerpb/peer.proto")


def spoken(text: str) -> Iterator[str]:
    """Every field, value and call that a `.proto` file declares, a line each."""
    text = re.sub(r"//.*", "", text)
    (package,) = re.findall(r"^package ([\w.]+);", text, re.MULTILINE)
    for kind, name, body in re.findall(
        r"^(message|enum|service) (\w+) \{(.*?)\}\s*$", text, re.MULTILINE | re.DOTALL
    ):
        for declared in filter(None, (" ".join(each.split()) for each in re.split(r"[;{}]", body))):
            yield f"{kind} {package}.{name}: {declared}"


def test_sidecar_protobuf_fields_are_unchanged() -> None:
    """To each other, to programs of the first version, and in the log: numbers, types and names of fields stay."""
    released = (HERE / "sidecar-protocol-1.txt").read_text().splitlines()
    now = {line for file in PROTOS for line in spoken(file.read_text())}
    assert [line for line in released if line not in now] == []
