"""Contradictory settings are refused."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from raftkv_consensus_pysyncobj.plugin import PySyncObjSettings


@pytest.mark.parametrize(
    ("table", "said"),
    [
        ({"heartbeat_ms": 100}, "election_min_ms must be above 3 x heartbeat_ms"),
        ({"election_max_ms": 300}, "election_max_ms must be above election_min_ms"),
    ],
)
def test_inconsistent_timeouts_are_refused(table: dict[str, Any], said: str) -> None:
    """They would cause elections before heartbeats can arrive, or let all members stand at once."""
    with pytest.raises(msgspec.ValidationError, match=said):
        msgspec.convert(table, PySyncObjSettings)
