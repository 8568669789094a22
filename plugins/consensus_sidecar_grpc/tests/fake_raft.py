"""The work of the fake sidecar once it serves; fake_sidecar.py lists what a test can make it do."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import os
import signal
import socket
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
from fake_sidecar import say
from google.protobuf.message import Message
from raftkv_consensus_sidecar_grpc.frame_socket import CallFailed, FrameSocket
from raftkv_consensus_sidecar_grpc.generated import consensus_pb2 as pb
from raftkv_consensus_sidecar_grpc.generated import consensus_pb2_grpc as services

OPTIONS = [("grpc.max_send_message_length", 8 << 20), ("grpc.max_receive_message_length", 8 << 20)]
RUN_BYTES = 256 << 10


def read_json(path: Path) -> Any:
    return json.loads(path.read_text())


def write_json(path: Path, value: Any) -> None:
    temporary = path.with_suffix(".new")
    temporary.write_text(json.dumps(value))
    temporary.replace(path)


class Log:
    """The log on disk, with one line for each entry, and other state that must survive."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._file = directory / "log"
        self._state_file = directory / "state"
        self.state: dict[str, Any] = {"term": 0, "base": [0, 0], "members": [], "begun": False}
        if self._state_file.exists():
            self.state = read_json(self._state_file)
        self.entries: list[pb.Entry] = []
        if self._file.exists():
            for line in self._file.read_text().splitlines():
                index, term, kind, data = json.loads(line)
                self.entries.append(pb.Entry(index=index, term=term, kind=kind, data=base64.b64decode(data)))

    def save(self) -> None:
        write_json(self._state_file, self.state)

    @property
    def base(self) -> pb.Position:
        index, term = self.state["base"]
        return pb.Position(index=index, term=term)

    @property
    def last(self) -> pb.Position:
        return pb.Position(index=self.entries[-1].index, term=self.entries[-1].term) if self.entries else self.base

    @property
    def first(self) -> pb.Position:
        return pb.Position(index=self.entries[0].index, term=self.entries[0].term) if self.entries else pb.Position()

    def append(self, kind: int, data: bytes) -> pb.Position:
        entry = pb.Entry(index=self.last.index + 1, term=self.state["term"], kind=kind, data=data)
        with self._file.open("a") as file:
            file.write(json.dumps([entry.index, entry.term, entry.kind, base64.b64encode(data).decode()]) + "\n")
            os.fsync(file.fileno())
        self.entries.append(entry)
        return pb.Position(index=entry.index, term=entry.term)

    def read(self, index: int) -> list[pb.Entry]:
        found: list[pb.Entry] = []
        size = 0
        for entry in self.entries:
            if entry.index >= index:
                size += len(entry.data)
                if found and size > RUN_BYTES:
                    break
                found.append(entry)
        return found

    def begin_at(self, position: pb.Position) -> None:
        """Begin the log after an installed stream."""
        self.entries = []
        self._file.write_text("")
        self.state["base"] = [position.index, position.term]
        self.save()


class FakeSidecar(services.RaftNodeServicer):
    def __init__(self, config: dict[str, Any], plan_file: Path) -> None:
        self.config = config
        self.plan_file = plan_file
        self.log = Log(Path(config["directory"]))
        self.role = pb.ROLE_STARTING
        self.may_lead = True
        self.changed = asyncio.Event()
        self.appended = asyncio.Event()
        self.ended = asyncio.Event()
        self.applied = 0
        self.tasks: list[asyncio.Task[None]] = []
        self.channel = grpc.aio.insecure_channel(config["node_address"], options=OPTIONS)
        self.node = services.StateMachineStub(self.channel)
        self.metadata = (("raftkv-session", config["session"]),)
        self.wire = WireToNode(self.answer)

    def plan(self, name: str) -> Any:
        return read_json(self.plan_file).get(name)

    def status(self) -> pb.Status:
        leads = self.role == pb.ROLE_LEADER
        members = [pb.Member(node_id=node_id, address=address) for node_id, address in self.log.state["members"]]
        last = self.log.last.index
        return pb.Status(
            role=self.role,
            term=self.log.state["term"],
            leader=self.config["node_id"] if leads else "",
            commit_index=last if leads else 0,
            last_index=last,
            membership=pb.Membership(members=members),
            members=[
                pb.MemberStatus(member=each, role=self.role, reachable=True, match_index=last, lag=0)
                for each in members
            ],
            figures={"log_entries": len(self.log.entries)},
        )

    async def check(self, context: Any) -> None:
        if dict(context.invocation_metadata()).get("raftkv-session") != self.config["session"]:
            await context.abort(grpc.StatusCode.UNAUTHENTICATED, "another session")

    # ---------------------------------------------------------------- life

    async def Hello(self, request: pb.HelloRequest, context: Any) -> pb.HelloResponse:
        await self.check(context)
        return pb.HelloResponse(
            protocol=self.plan("protocol") or 1,
            version="fake",
            built_with="Python",
            begun=self.log.state["begun"],
            first=self.log.first,
            last=self.log.last,
            membership=self.status().membership,
        )

    async def AskBeforeBootstrap(self, request: Any, context: Any) -> pb.AskBeforeBootstrapResponse:
        await self.check(context)
        reason = self.plan("ask")
        if reason == "stall":
            say("asked")
            await asyncio.sleep(3_600)
        if reason:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, reason)
        return pb.AskBeforeBootstrapResponse(bootstrap=True)

    async def Bootstrap(self, request: pb.BootstrapRequest, context: Any) -> pb.BootstrapResponse:
        await self.check(context)
        if not self.log.state["begun"]:
            members = [[member.node_id, member.address] for member in request.members]
            base = [request.base.index, request.base.term]
            self.log.state |= {"term": max(1, base[1]), "base": base, "members": members, "begun": True}
            self.log.save()
            data = pb.Membership(members=request.members).SerializeToString()
            self.log.append(pb.ENTRY_KIND_CONFIG, data)
        return pb.BootstrapResponse()

    async def ReadLog(self, request: pb.ReadLogRequest, context: Any) -> AsyncIterator[pb.ReadLogResponse]:
        await self.check(context)
        index = request.from_index
        while entries := self.log.read(index):
            yield pb.ReadLogResponse(entries=entries)
            index = entries[-1].index + 1

    async def Start(self, request: pb.StartRequest, context: Any) -> pb.StartResponse:
        await self.check(context)
        applied = request.state.applied
        terms = {entry.index: entry.term for entry in self.log.entries}
        history = request.state.history_id.hex()
        is_foreign = history not in ("", self.log.state.get("history", history))
        if is_foreign or (applied.index and terms.get(applied.index, self.log.base.term) != applied.term):
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, "the store is of another history than the log")
        self.applied = applied.index
        self.role = pb.ROLE_FOLLOWER
        if self.log.state["begun"] and self.may_lead:
            self.log.state["term"] += 1
            self.log.save()
            self.log.append(pb.ENTRY_KIND_NOOP, b"")
            self.role = pb.ROLE_LEADER
        self.tasks.append(asyncio.ensure_future(self.feed()))
        self.change()
        return pb.StartResponse()

    def panic(self) -> None:
        print("panic: runtime error: index out of range\n\ngoroutine 1 [running]:", file=sys.stderr, flush=True)
        os._exit(2)

    async def Stop(self, request: pb.StopRequest, context: Any) -> pb.StopResponse:
        await self.check(context)
        if self.plan("stop") == "hang":
            await asyncio.sleep(3_600)
        self.role = pb.ROLE_STOPPED
        self.change()
        self.ended.set()
        return pb.StopResponse()

    def change(self) -> None:
        self.changed.set()
        self.changed = asyncio.Event()

    # ---------------------------------------------------------------- requests

    async def answer(self, kind: int, message: bytes) -> Message:
        """Answer a frame."""
        if kind == pb.FRAME_SUBMIT:
            return await self.submit(pb.SubmitRequest.FromString(message))
        assert kind == pb.FRAME_READ_INDEX
        if self.role != pb.ROLE_LEADER:
            return pb.ReadIndexResponse(reason="there is no leader")
        return pb.ReadIndexResponse(index=self.log.last.index)

    async def submit(self, request: pb.SubmitRequest) -> pb.SubmitResponse:
        how = self.plan("submit")
        say("submit", planned=how)
        if how == "stall":
            await asyncio.sleep(3_600)
        results = [self.append(entry, how) for entry in request.entries]
        if how == "crash":
            os._exit(1)
        if how == "panic":
            self.panic()
        self.appended.set()
        return pb.SubmitResponse(results=results)

    def append(self, entry: bytes, how: str | None) -> pb.SubmitResult:
        if self.role != pb.ROLE_LEADER or how == "refuse":
            return pb.SubmitResult(outcome=pb.OUTCOME_NOT_APPLIED, reason="it leads no more", retryable=True)
        if how == "lose":
            term = pb.Position(term=self.log.state["term"])
            return pb.SubmitResult(outcome=pb.OUTCOME_UNKNOWN, position=term, reason="the leader did not answer")
        return pb.SubmitResult(outcome=pb.OUTCOME_DONE, position=self.log.append(pb.ENTRY_KIND_COMMAND, entry))

    async def Watch(self, request: pb.WatchRequest, context: Any) -> AsyncIterator[pb.Status]:
        await self.check(context)
        while True:
            changed = self.changed
            yield self.status()
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(changed.wait(), 0.2)

    async def ListMembers(self, request: Any, context: Any) -> pb.ListMembersResponse:
        await self.check(context)
        return pb.ListMembersResponse(members=self.status().members)

    async def Change(self, request: pb.ChangeRequest, context: Any) -> pb.ChangeResponse:
        """Answer as planned; a transfer begins a new term of the same leader."""
        await self.check(context)
        say("change", what=request.WhichOneof("change"), asked=self.plan("change"))
        if planned := self.plan("change"):
            return pb.ChangeResponse(**planned)
        if request.WhichOneof("change") == "transfer":
            self.log.state["term"] += 1
            self.log.save()
            self.log.append(pb.ENTRY_KIND_NOOP, b"")
            self.appended.set()
        self.change()
        return pb.ChangeResponse(outcome=pb.OUTCOME_DONE)

    async def RefuseToLead(self, request: pb.RefuseToLeadRequest, context: Any) -> pb.RefuseToLeadResponse:
        await self.check(context)
        if self.plan("refuse") == "stall":
            await asyncio.sleep(3_600)
        say("told not to lead", reason=request.reason, started=self.role != pb.ROLE_STARTING)
        self.may_lead = False
        if self.role == pb.ROLE_LEADER:
            self.role = pb.ROLE_FOLLOWER
        self.change()
        return pb.RefuseToLeadResponse()

    async def Trim(self, request: pb.TrimRequest, context: Any) -> pb.TrimResponse:
        await self.check(context)
        if path := self.plan("snapshot"):
            await self.snapshot(Path(path))
        state = await self.node.MakeDurable(pb.MakeDurableRequest(index=self.applied), metadata=self.metadata)
        say("durable", index=state.durable.index, trimmed=request.index)
        return pb.TrimResponse(first_index=self.log.first.index)

    async def Propose(self, command: pb.Command, context: Any) -> pb.ProposeResponse:
        answer = await self.node.Apply(command, metadata=self.metadata, timeout=5.0)
        prefix = "unknown" if answer.outcome == pb.OUTCOME_UNKNOWN else "not_applied"
        return pb.ProposeResponse(success=answer.success, error="" if answer.success else f"{prefix}: {answer.error}")

    # ---------------------------------------------------------------- applying entries

    async def feed(self) -> None:
        state = await self.node.Handshake(pb.HandshakeRequest(protocol=1), metadata=self.metadata)
        self.applied = state.applied.index
        if stream := self.plan("restore"):
            await self.restore(Path(stream))
        while True:
            self.appended.clear()
            if entries := self.log.read(self.applied + 1):
                await self.hand_over(entries)
            else:
                await self.appended.wait()

    async def hand_over(self, entries: list[pb.Entry]) -> None:
        how = self.plan("apply")
        if how == "replay":
            entries = [entry for entry in self.log.entries if entry.index <= entries[-1].index]
        elif how == "gap":
            await self.misbehave([pb.Entry(index=self.applied + 2, term=self.log.state["term"], kind=2)])
        elif how == "history" and self.applied:
            await self.misbehave([pb.Entry(index=self.applied, term=999, kind=2)])
        try:
            state = await self.apply(entries)
        except CallFailed as error:
            say("apply failed", code=name_of(error), details=str(error))
            await asyncio.sleep(0.05)
            return
        self.applied = state.applied.index
        if state.history_id and "history" not in self.log.state:
            self.log.state["history"] = state.history_id.hex()
            self.log.save()

    async def apply(self, entries: list[pb.Entry]) -> pb.NodeState:
        request = pb.ApplyEntriesRequest(prev_index=entries[0].index - 1, entries=entries)
        return pb.NodeState.FromString(await self.wire.call(pb.FRAME_APPLY_ENTRIES, request, 3_600))

    async def misbehave(self, entries: list[pb.Entry]) -> None:
        """Send entries that the node must refuse, and a call with an earlier session."""
        try:
            await self.apply(entries)
            say("misbehaved and got away with it", "ERROR")
        except CallFailed as error:
            say("refused", code=name_of(error), details=str(error))
        try:
            await self.node.Handshake(pb.HandshakeRequest(protocol=1), metadata=(("raftkv-session", "0" * 32),))
            say("misbehaved and got away with it", "ERROR")
        except grpc.aio.AioRpcError as error:
            say("refused", code=error.code().name, details=error.details())

    # ---------------------------------------------------------------- streams

    async def snapshot(self, path: Path) -> None:
        """Write the node's store to a file: the label, then the data."""
        header: pb.StreamHeader | None = None
        data = b""
        async for part in self.node.Snapshot(pb.SnapshotRequest(), metadata=self.metadata):
            if part.WhichOneof("part") == "header":
                header = part.header
            else:
                data += part.chunk
        assert header is not None
        say("snapshot", label=header.label.index, announced=header.length_bytes, came=len(data))
        write_json(path, [header.label.index, header.label.term, base64.b64encode(data).decode()])

    async def restore(self, path: Path) -> None:
        """Send a stream from a file. With `cut` in the plan, the client disconnects before the end; with `short`, the
        stream ends too early."""
        index, term, encoded = read_json(path)
        data = base64.b64decode(encoded)
        label = pb.Position(index=index, term=term)
        call = self.node.Restore(metadata=self.metadata)
        await call.write(pb.RestoreRequest(header=pb.StreamHeader(label=label, length_bytes=len(data))))
        half = len(data) // 2
        await call.write(pb.RestoreRequest(chunk=data[:half]))
        how = self.plan("stream")
        if how == "cut":
            call.cancel()
            say("cut")
            return
        if how != "short":
            await call.write(pb.RestoreRequest(chunk=data[half:]))
        await call.done_writing()
        try:
            state = await call
        except grpc.aio.AioRpcError as error:
            say("not restored", code=error.code().name, details=error.details())
            return
        say("restored", index=state.applied.index, durable=state.durable.index)
        self.log.begin_at(label)
        self.applied = state.applied.index


class WireToNode(FrameSocket):
    """The socket to the node; when it closes, the fake sidecar exits."""

    def connection_lost(self, _error: Exception | None) -> None:
        os._exit(0)


def name_of(error: CallFailed) -> str:
    assert error.code is not None
    return error.code.name


async def serve(config: dict[str, Any], plan_file: Path) -> None:
    """Serve until the node asks for a stop."""
    sidecar = FakeSidecar(config, plan_file)
    node = socket.socket(fileno=sys.stdin.fileno())
    await asyncio.get_running_loop().create_unix_connection(lambda: sidecar.wire, sock=node)
    server = grpc.aio.server(options=OPTIONS)
    services.add_RaftNodeServicer_to_server(sidecar, server)
    server.add_insecure_port(config["sidecar_address"])
    await server.start()
    say("serves", node=config["node_id"])
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, sidecar.ended.set)
    await sidecar.ended.wait()
    await asyncio.sleep(0.05)  # time for the answer to `Stop` to leave
    os._exit(0)
