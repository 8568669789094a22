"""A node whose storage does not finish a write says so."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from raftkv_core.errors import Unavailable
from raftkv_server.node.storage.hang_monitor import HangMonitor
from raftkv_testing.simulation.clock import SimulatedClock
from raftkv_testing.simulation.virtual import run_virtual


def test_hang_is_reported_for_one_overdue_write_but_not_for_several_slow_writes() -> None:
    """Slow writes in a row change nothing. A hang refuses reads until the write ends."""

    async def work() -> None:
        config, job = Mock(node=Mock(hang_timeout_s=10)), Mock()
        config.storage.name = "lmdb"
        monitor = HangMonitor(config, job, SimulatedClock(), Mock())
        watching = asyncio.ensure_future(monitor.run())
        for _ in range(3):
            job.return_value = object()
            await asyncio.sleep(9)
            assert not monitor.reason()
        await asyncio.sleep(3)
        assert [each.check for each in monitor.findings()] == ["hung_storage"]
        with pytest.raises(Unavailable, match="its storage 'lmdb' has not finished"):
            monitor.refuse()
        job.return_value = None
        assert not monitor.reason()
        watching.cancel()

    run_virtual(work())
