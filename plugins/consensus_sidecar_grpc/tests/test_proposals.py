"""The outcome that a client gets for its entry when the sidecar answers, refuses, dies or hangs."""

from __future__ import annotations

import asyncio
import os
import signal
from pathlib import Path

import pytest
from raftkv_consensus_sidecar_grpc import session

from plugins.consensus_sidecar_grpc.tests.one_node import OneNode
from raftkv_core.errors import NotApplied, OutcomeUnknown, Unavailable
from raftkv_core.interfaces.consensus import Position


@pytest.fixture
def place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> OneNode:
    monkeypatch.setattr(session, "LAST_RESPONSE_S", 20.0)  # the test needs the reason, however late it arrives
    return OneNode(tmp_path)


def test_refused_proposal_is_retryable(place: OneNode) -> None:
    """The error has the sidecar's reason."""

    async def scenario() -> None:
        async with place.running():
            place.plan(submit="refuse")
            with pytest.raises(NotApplied, match="it leads no more") as refused:
                await place.engine.submit(place.entry(), 60.0)
            assert refused.value.retryable
            place.plan()
            await place.write()

    asyncio.run(scenario())


def test_sidecar_exit_makes_the_outcome_unknown(place: OneNode) -> None:
    """The entry was appended, and is applied once another sidecar runs."""

    async def scenario() -> None:
        async with place.running():
            place.plan(submit="crash")
            data = place.entry()
            with pytest.raises(OutcomeUnknown, match="exited with status 1"):
                await place.engine.submit(data, 60.0)
            place.plan()
            await place.until(lambda: data in place.applied(), "it is applied after all")

    asyncio.run(scenario())


def test_panic_is_reported_as_the_exit_reason(place: OneNode) -> None:
    """The first line of the panic is the reason; the log has all of it."""

    async def scenario() -> None:
        async with place.running():
            place.plan(submit="panic")
            with pytest.raises(OutcomeUnknown, match="status 2: panic: runtime error"):
                await place.engine.submit(place.entry(), 60.0)
            place.plan()
            assert place.said("goroutine 1")

    asyncio.run(scenario())


@pytest.mark.long
def test_unanswered_proposal_has_an_unknown_outcome(place: OneNode) -> None:
    """The error comes by the deadline."""

    async def scenario() -> None:
        async with place.running():
            place.plan(submit="stall")
            with pytest.raises(OutcomeUnknown):
                await asyncio.wait_for(place.engine.submit(place.entry(), 0.2), 60.0)

    asyncio.run(scenario())


@pytest.mark.long
def test_suspended_sidecar_makes_the_outcome_unknown(place: OneNode) -> None:
    """It answers nothing; when it resumes, it receives no entry twice."""

    async def scenario() -> None:
        async with place.running():
            await place.write()
            pid = place.said("started the sidecar")[-1]["pid"]
            os.kill(pid, signal.SIGSTOP)
            data = place.entry()
            with pytest.raises(OutcomeUnknown):
                await place.engine.submit(data, 0.2)
            os.kill(pid, signal.SIGCONT)
            await place.write()
            assert place.applied().count(data) <= 1

    asyncio.run(scenario())


def test_proposal_before_start_is_not_applied(place: OneNode) -> None:
    """So the entry certainly never takes effect."""

    async def scenario() -> None:
        place.make()
        with pytest.raises(Unavailable, match="has not started"):
            await place.engine.submit(place.entry(), 1.0)
        await place.stop()
        with pytest.raises(Unavailable, match="is stopping"):
            await place.engine.submit(place.entry(), 1.0)

    asyncio.run(scenario())


def test_proposal_in_flight_at_stop_has_an_unknown_outcome(place: OneNode) -> None:
    """The request ends with the stop, and its outcome is unknown."""

    async def scenario() -> None:
        async with place.running():
            place.plan(submit="stall")
            waiting = asyncio.ensure_future(place.engine.submit(place.entry(), 60.0))
            await place.says("submit")
        with pytest.raises(OutcomeUnknown):
            await asyncio.wait_for(waiting, 60.0)

    asyncio.run(scenario())


def test_proposal_without_a_leader_response_returns_its_term_but_no_index(place: OneNode) -> None:
    """The sidecar answers UNKNOWN, with the only term that the entry can have in a log."""

    async def scenario() -> None:
        async with place.running():
            place.plan(submit="lose")
            assert await place.engine.submit(place.entry(), 60.0) == Position(0, place.engine.status().term)

    asyncio.run(scenario())
