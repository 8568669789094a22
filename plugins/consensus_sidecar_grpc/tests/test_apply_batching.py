"""A follower answers a batch late only while nobody waits for the next one."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest
from raftkv_consensus_sidecar_grpc.apply_batching import ApplyBatcher

PAUSE = "raftkv_consensus_sidecar_grpc.apply_batching.PAUSE_S"


@pytest.fixture
def batcher(monkeypatch: pytest.MonkeyPatch) -> ApplyBatcher:
    monkeypatch.setattr(PAUSE, 3_600)
    made = ApplyBatcher()
    made.allow(True)
    return made


def pauses(batcher: ApplyBatcher, index: int, meanwhile: Callable[[], object] = lambda: None) -> bool:
    async def scenario() -> bool:
        pause = asyncio.ensure_future(batcher.pause_after(index))
        await asyncio.sleep(0)
        meanwhile()
        await asyncio.sleep(0)
        return pause.cancel()

    return asyncio.run(scenario())


def test_apply_batching_delay_is_skipped_while_a_client_request_is_pending(batcher: ApplyBatcher) -> None:
    """There is none while the leader is asked, nor until the index of its answer is applied."""
    with batcher:
        assert not pauses(batcher, 5)
        batcher.skip_pauses_until(7)
    assert not pauses(batcher, 6)
    assert pauses(batcher, 7)
    assert not pauses(batcher, 7, batcher.__enter__)


def test_disabling_apply_batching_cancels_the_current_delay_and_prevents_new_ones(batcher: ApplyBatcher) -> None:
    """And no other begins."""
    assert pauses(batcher, 1)
    assert not pauses(batcher, 2, lambda: batcher.allow(False))
    assert not pauses(batcher, 3)


def test_apply_batching_delay_ends_even_if_no_client_request_arrives(
    batcher: ApplyBatcher, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Stale reads see new entries although nobody asks for them."""
    monkeypatch.setattr(PAUSE, 0.001)
    assert asyncio.run(asyncio.wait_for(batcher.pause_after(1), 60)) is None
