"""A node without a leader learns from the others whether it was removed."""

from __future__ import annotations

import asyncio
import json
from unittest.mock import AsyncMock, Mock

import pytest

from raftkv_core.config import NodeSettings
from raftkv_core.interfaces.consensus import ConsensusStatus, Member
from raftkv_server.node.removal_detection import RemovalCheck

LAST_INDEX = 10


@pytest.mark.parametrize(
    ("applied_index", "members", "said"),
    [
        (LAST_INDEX, "b c", ["the node was removed; the members are b, c"]),
        (LAST_INDEX - 1, "b c", []),
        (LAST_INDEX + 1, "a b c", []),
    ],
)
def test_node_believes_it_was_removed_only_if_an_up_to_date_peer_omits_it(
    applied_index: int, members: str, said: list[str]
) -> None:
    """A peer that lacks entries of this node may lack the one that added it."""
    peer = {"applied_index": applied_index, "members": [{"node_id": each} for each in members.split()]}
    own = [Member("a", "a:1"), Member("b", "b:1")]
    engine = Mock(
        status=lambda: ConsensusStatus("candidate", 1, None, 0, LAST_INDEX),
        members=lambda: own,
        member_statuses=lambda: own,
        observers=list,
        ask_description=AsyncMock(return_value=json.dumps(peer).encode()),
    )
    check = RemovalCheck(NodeSettings(id="a"), engine, Mock())
    asyncio.run(check.check())
    assert [each.summary for each in check.findings()] == said
