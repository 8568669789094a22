"""The consensus contract breaks real connections. It fails engines that this harms, and passes the others."""

from __future__ import annotations

import asyncio
from contextlib import closing, suppress
from contextvars import Context

import pytest

from raftkv_core.hookspecs import ConsensusPlugin
from raftkv_testing.consensus import ConsensusContract, broken_connections, cluster
from tests.server.node.journal import Journal
from tests.testing import broken_engines as broken
from tests.testing.reference_raft import ReferenceRaft

WRITES = "test_broken_connections_neither_repeat_nor_lose_writes"
CUT_OFF = "test_leader_that_is_cut_off_gives_up_its_role"


class StopsOnPurpose(broken.CrashesWhenAConnectionBreaks):
    async def _listen(self):
        with suppress(asyncio.IncompleteReadError, OSError):
            await super()._listen()
        self.machine.fatal("the session was lost")


class HidesItsPeerConnections(ReferenceRaft):
    """As with a native driver, the suite does not see its Raft traffic. It sees only an idle connection."""

    async def start(self, machine):
        await Context().run(asyncio.ensure_future, super().start(machine))
        _reader, self.idle = await self.context.network.connect(self.context.advertise, 5.0)

    async def stop(self, **options):
        self.idle.close()
        await super().stop(**options)


class HasAHelper(Journal):
    """Talks to a helper of its own over TCP, and fails without it."""

    async def start(self, machine):
        self.helper = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        reader, self.writer = await asyncio.open_connection(*self.helper.sockets[0].getsockname())
        self.context.spawn(reader.readexactly(1), "helper")
        await super().start(machine)

    async def _serve(self, reader, writer):
        with closing(writer):
            await reader.read()

    async def stop(self, **options):
        self.writer.close()
        self.helper.close()
        await super().stop(**options)


def run(engine, test):
    """Run one test of the contract on real sockets, and return what it reports as not checked."""
    claims = frozenset({"replicated", "linearizable_reads"} if issubclass(engine, ReferenceRaft) else ())
    plugin = ConsensusPlugin("tested", "", lambda _settings: claims)
    body = {"plugin": plugin, "make_member": lambda _self, context: engine(context, None)}
    contract = type("Contract", (ConsensusContract,), body)()
    getattr(contract, test)()
    return contract.unchecked


@pytest.mark.parametrize("test", [pytest.param(WRITES, marks=pytest.mark.long), CUT_OFF])
def test_correct_engine_passes(test):
    """Both checks apply to a Raft on Python's sockets, and it passes them."""
    assert run(ReferenceRaft, test) == ""


@pytest.mark.long
def test_correct_engine_passes_if_it_is_cut_off_before_its_first_acknowledgement():
    """The suite may cut a leader off at the moment of its election, and the reference engine still steps down."""
    leaders = []

    class FirstLeaderIsNeverAcknowledged(ReferenceRaft):
        def _become(self, role, leader):
            if role == "leader":
                leaders.append(self)
            super()._become(role, leader)

        def _agreed_round(self):
            return 0 if leaders[:1] == [self] else super()._agreed_round()

    assert run(FirstLeaderIsNeverAcknowledged, CUT_OFF) == ""


@pytest.mark.parametrize(
    ("engine", "test", "message"),
    [
        (broken.CrashesWhenAConnectionBreaks, WRITES, "must handle the errors of a broken connection"),
        pytest.param(broken.SendsAgain, WRITES, "at most once", marks=pytest.mark.long),
        pytest.param(broken.CallsUnknownNotApplied, WRITES, "NotApplied promises", marks=pytest.mark.long),
        pytest.param(broken.NeverStepsDown, CUT_OFF, "must give up its role", marks=pytest.mark.long),
    ],
)
def test_broken_engine_fails(engine, test, message):
    """The failure names the rule that the engine breaks."""
    with pytest.raises(AssertionError, match=message):
        run(engine, test)


@pytest.mark.parametrize(
    ("engine", "reason"),
    [(Journal, "no TCP connection"), (HasAHelper, "no TCP connection"), (StopsOnPurpose, "calls `fatal`")],
)
def test_engine_that_cannot_be_checked_passes_with_a_note(engine, reason):
    """An engine need not use the network, survive without its helper, or keep its node running."""
    assert reason in run(engine, WRITES)


@pytest.mark.long
def test_leader_with_invisible_connections_passes_with_a_note(monkeypatch):
    """A leader that the suite fails to cut off may keep its role."""
    real_until = cluster.until

    async def until_soon(condition, sentence, limit_s=1.0):
        await real_until(condition, sentence, limit_s)

    monkeypatch.setattr(broken_connections, "until", until_soon)
    assert "connections that the suite cannot see" in run(HidesItsPeerConnections, CUT_OFF)
