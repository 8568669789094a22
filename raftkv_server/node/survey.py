"""Exchanges statuses with the other members, over the engine's own connections; see DESIGN.md."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

import msgspec

from raftkv_core.errors import Unavailable
from raftkv_core.interfaces.consensus import Consensus

__all__ = ["ask_members", "describe"]

TIMEOUT_S: Final = 2.0

Status = dict[str, Any]


def describe(status: Callable[[], Status], logger: Any) -> bytes:
    """Implement `ConsensusContext.describe`."""
    try:
        return msgspec.json.encode(status())
    except Exception:  # an engine would stop the node for it, so one look at the cluster could stop all members
        logger.exception("the status for another member could not be made")
        return b""


async def ask_members(engine: Consensus, node_id: str) -> dict[str, Status]:
    """Return what `Store.statuses` has for the members other than `node_id`."""

    async def ask(member: str) -> Status | None:
        try:
            return msgspec.json.decode(await engine.ask_description(member, TIMEOUT_S) or b"{}", type=Status)
        except Unavailable:
            return None

    others = [member.node_id for member in engine.members() if member.node_id != node_id]
    answers = await asyncio.gather(*map(ask, others))
    return {member: status for member, status in zip(others, answers, strict=True) if status is not None}
