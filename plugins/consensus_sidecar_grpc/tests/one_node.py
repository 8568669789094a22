"""One node with a fake sidecar: the engine, a machine that records what it gets, and the plan for the sidecar."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from raftkv_consensus_sidecar_grpc.plugin import SidecarSettings
from raftkv_consensus_sidecar_grpc.sidecar_consensus import SidecarConsensus

from raftkv_core.commands.entries import ProposalId, encode_entry
from raftkv_core.interfaces.consensus import Position
from raftkv_testing.consensus.cluster import until
from raftkv_testing.consensus.recording_fsm import RecordingMachine, Referee, Stored
from raftkv_testing.deployment import DEADLINE_S
from raftkv_testing.real_consensus_context import RealNodes
from raftkv_testing.simulation.context import EPOCH

__all__ = ["OneNode", "fake_program"]

FAKE = Path(__file__).parent / "fake_sidecar.py"
SOON_S = DEADLINE_S


def fake_program(folder: Path) -> Path:
    """Create an executable that runs the fake sidecar with `folder`/plan.json."""
    folder.mkdir(parents=True, exist_ok=True)
    plan, program = folder / "plan.json", folder / "sidecar"
    plan.write_text("{}")
    program.write_text(f'#!/bin/sh\nexec "{sys.executable}" "{FAKE}" "{plan}" "$@"\n')
    program.chmod(0o755)
    return program


class OneNode:
    """A folder for one node, which can start several times."""

    engine: SidecarConsensus
    machine: RecordingMachine

    def __init__(self, folder: Path, **settings: Any) -> None:
        self.folder = folder
        self.program = fake_program(folder)
        self.settings = SidecarSettings(program_file=str(self.program), **settings)
        self.nodes = RealNodes(folder / "nodes")
        self.node = self.nodes.add_nodes(1)["node1"]
        self.referee = Referee()
        self.stored = Stored()
        self.lines: list[dict[str, Any]] = []
        self.context: dict[str, Any] = {}
        """Replaces parts of the engine's context."""
        self._entries = 0

    def plan(self, **what: Any) -> None:
        """Set the sidecar's behaviour from now on."""
        temporary = self.folder / "plan.new"
        temporary.write_text(json.dumps(what))
        temporary.replace(self.folder / "plan.json")

    # ---------------------------------------------------------------- life

    def make(self) -> SidecarConsensus:
        """Create the engine of a new process, without starting it."""
        self.machine = RecordingMachine("node1", self.referee, self.stored)
        life = self.node.begin(members=self.nodes.members, on_fatal=self.machine.fatal)
        self.lines = life.log_lines
        self.engine = SidecarConsensus(replace(life.context, **self.context), self.settings)
        return self.engine

    async def start(self, *, bootstrap: bool = True) -> None:
        self.make()
        if bootstrap:
            await self.engine.bootstrap(self.nodes.members, Position(0, 0))
        await asyncio.wait_for(self.engine.start(self.machine), SOON_S)

    async def stop(self) -> None:
        await asyncio.wait_for(self.engine.stop(transfer=False, deadline_s=3.0), SOON_S)
        self.machine.stopped = True
        self.stored = self.machine.stored
        self.node.end()

    @asynccontextmanager
    async def running(self, *, bootstrap: bool = True) -> AsyncIterator[OneNode]:
        """Run the node during the block, then let the referee check it."""
        try:
            await self.start(bootstrap=bootstrap)
            yield self
        finally:
            if self.node.life is not None:
                await self.stop()
        self.referee.check()

    # ---------------------------------------------------------------- requests

    def entry(self, size: int = 10) -> bytes:
        """Make a unique entry."""
        self._entries += 1
        proposal = ProposalId("node1", self.machine.life, self._entries)
        return encode_entry(bytes.fromhex(EPOCH), proposal, [bytes(size)])

    async def write(self) -> Position:
        """Submit an entry and wait until it is applied."""
        data = self.entry()
        await self.engine.submit(data, 60.0)
        await self.until(lambda: data in self.applied(), "the entry is applied")
        return self.machine.applied

    def applied(self) -> list[bytes]:
        return [entry.data for entry in self.machine.commands]

    # ---------------------------------------------------------------- observations

    async def until(self, condition: Callable[[], object], what: str) -> None:
        await until(condition, lambda: f"{what}; the log:\n" + "\n".join(map(str, self.lines)), SOON_S)

    def said(self, event: str) -> list[dict[str, Any]]:
        """Return lines of the node's log, including the sidecar's."""
        return [line for line in self.lines if event in str(line["event"])]

    async def says(self, event: str, count: int = 1) -> dict[str, Any]:
        await self.until(lambda: len(self.said(event)) >= count, f"{event!r} is said {count} times")
        return self.said(event)[count - 1]
