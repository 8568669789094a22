"""How long the log may grow for other members."""

from __future__ import annotations

from raftkv_core.config import LogSettings
from raftkv_core.interfaces.consensus import LogBudget
from raftkv_server.node.storage.log_retention import log_budget, tail

GIB = 1 << 30


def test_log_retention_scales_with_store_size_up_to_free_space() -> None:
    """It never takes more than half of the space that writes do not need."""
    settings = LogSettings()
    assert tail(settings) == (10_000, 256 << 20)
    assert log_budget(settings, store_bytes=1 << 20, spare_bytes=100 * GIB) == LogBudget(10_000, 1 << 19, GIB)
    assert log_budget(settings, store_bytes=10 * GIB, spare_bytes=100 * GIB) == LogBudget(5 << 20, 5 * GIB, 20 * GIB)
    assert log_budget(settings, store_bytes=10 * GIB, spare_bytes=4 * GIB) == LogBudget(2 << 20, 2 * GIB, 2 * GIB)
    assert log_budget(settings, store_bytes=10 * GIB, spare_bytes=-1) == LogBudget(10_000, 0, 0)


def test_explicit_retention_settings_are_respected() -> None:
    """Also those that equal the usual tail."""
    settings = LogSettings(keep_entries=10_000, keep_bytes=0)
    assert tail(settings) == log_budget(settings, store_bytes=10 * GIB, spare_bytes=100 * GIB)[:2] == (10_000, 0)
