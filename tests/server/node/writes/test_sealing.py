"""A node that seals its cluster waits out an election, but retries nothing else."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from raftkv_core.errors import NotApplied, OutcomeUnknown, RequestError, Unavailable

Run = Callable[[Coroutine[Any, Any, None]], None]


def refusing(node: Any, monkeypatch: pytest.MonkeyPatch, *errors: RequestError) -> list[bytes]:
    """Make the next proposals of a seal fail, and return the list of proposals."""
    sealing = node.parts.writes.sealing
    propose, left, made = sealing._propose, list(errors), []

    async def proposing(command: bytes, timeout_s: float) -> Any:
        made.append(command)
        if left:
            raise left.pop(0)
        return await propose(command, timeout_s)

    monkeypatch.setattr(sealing, "_propose", proposing)
    return made


def test_seal_command_is_retried_after_a_leader_change(
    run: Run, start_node: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A seal that was certainly not applied is proposed until it succeeds. Asking again returns the same seal."""

    async def work() -> None:
        async with start_node() as node:
            made = refusing(node, monkeypatch, Unavailable("node2 leads no more"), NotApplied("overtaken"))
            sealed = await node.parts.writes.sealing.seal(20)
            assert len(made) == 3
            assert sealed == await node.parts.writes.sealing.now()
            assert await node.parts.writes.sealing.seal(20) == sealed
            assert len(made) == 3

    run(work())


@pytest.mark.parametrize("error", [OutcomeUnknown("nobody answered"), NotApplied("too large", retryable=False)])
def test_non_retryable_seal_error_is_raised(
    run: Run, start_node: Any, monkeypatch: pytest.MonkeyPatch, error: RequestError
) -> None:
    """An unknown outcome needs the operator's attention, and a refusal would only repeat."""

    async def work() -> None:
        async with start_node() as node:
            made = refusing(node, monkeypatch, error)
            with pytest.raises(type(error), match=str(error)):
                await node.parts.writes.sealing.seal(20)
            assert len(made) == 1
            assert await node.parts.writes.sealing.now() is None

    run(work())


def test_seal_times_out_without_a_leader(run: Run, start_node: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without a leader, the error says that nothing was applied."""

    async def work() -> None:
        async with start_node() as node:
            refusing(node, monkeypatch, *[Unavailable("there is no leader")] * 1_000)
            with pytest.raises(Unavailable, match="there is no leader"):
                await asyncio.wait_for(node.parts.writes.sealing.seal(0.3), 20)

    run(work())
