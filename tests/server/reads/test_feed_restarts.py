"""Watches while a restarted node does not serve reads yet."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from raftkv_core.errors import Overloaded, Unavailable
from raftkv_server.reads.watch_feed import Feed


@pytest.mark.parametrize("error", [Unavailable("not yet", code="revision_not_reached"), Overloaded("too many")])
def test_watch_waits_a_limited_time_for_a_restarting_node(error: Exception, monkeypatch: Any) -> None:
    """The watch gets heartbeats at first, and then the error. A new watch gets the error at once."""
    errors: list[Exception] = [Unavailable("down", code="node_away")]

    async def changes(*_arguments: Any, **_options: Any) -> Any:
        raise errors[-1]

    async def work() -> None:
        feed = Feed(lambda *_arguments: None, lambda: None)
        feed.changes = changes
        old, new = (feed.follow(3, b"", None, is_patient=True, heartbeat_s=0.001) for _ in range(2))
        assert await anext(old) == ([], 3)
        errors.append(error)
        feed.connected()
        assert await anext(old) == ([], 3)
        with pytest.raises(type(error)):
            await anext(new)
        monkeypatch.setattr("raftkv_server.reads.watch_feed.STARTING_S", 0)
        with pytest.raises(type(error)):
            await anext(old)

    asyncio.run(work())
