"""A follower answers a batch late only while nobody waits for the next one."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest
from raftkv_consensus_sidecar_grpc.gathering import Gathering

PAUSE = "raftkv_consensus_sidecar_grpc.gathering.PAUSE_S"


@pytest.fixture
def gathering(monkeypatch: pytest.MonkeyPatch) -> Gathering:
    monkeypatch.setattr(PAUSE, 3_600)
    made = Gathering()
    made.allow(True)
    return made


def pauses(gathering: Gathering, index: int, meanwhile: Callable[[], object] = lambda: None) -> bool:
    async def scenario() -> bool:
        pause = asyncio.ensure_future(gathering.pause_after(index))
        await asyncio.sleep(0)
        meanwhile()
        await asyncio.sleep(0)
        return pause.cancel()

    return asyncio.run(scenario())


def test_a_request_gets_its_entry_without_a_pause(gathering: Gathering) -> None:
    """There is none while the leader is asked, nor until the index of its answer is applied."""
    with gathering:
        assert not pauses(gathering, 5)
        gathering.hurry_to(7)
    assert not pauses(gathering, 6)
    assert pauses(gathering, 7)
    assert not pauses(gathering, 7, gathering.__enter__)


def test_a_watch_or_an_election_ends_the_pause(gathering: Gathering) -> None:
    """And no other begins."""
    assert pauses(gathering, 1)
    assert not pauses(gathering, 2, lambda: gathering.allow(False))
    assert not pauses(gathering, 3)


def test_a_pause_ends_by_itself(gathering: Gathering, monkeypatch: pytest.MonkeyPatch) -> None:
    """Stale reads see new entries although nobody asks for them."""
    monkeypatch.setattr(PAUSE, 0.001)
    assert asyncio.run(asyncio.wait_for(gathering.pause_after(1), 60)) is None
