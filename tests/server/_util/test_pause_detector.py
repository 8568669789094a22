"""A process that was paused distrusts the writes that it reads next."""

from __future__ import annotations

from raftkv_server._util.pause_detector import CHECK_INTERVAL_S, DISTRUST_S, PAUSE_MIN_S, PauseDetector
from raftkv_server.node.writes.batches import OVERDUE_S_MAX


def test_pause_detector_reports_a_process_pause_only_briefly_after_it_ends() -> None:
    """A process that is merely busy or idle does not count as paused."""
    now = 1_000.0
    standstill = PauseDetector(lambda: now)

    def trusts_after(seconds: float) -> bool:
        nonlocal now
        now += seconds
        return standstill.check() >= standstill.distrusted_until

    assert trusts_after(PAUSE_MIN_S)
    assert trusts_after(CHECK_INTERVAL_S)
    assert not trusts_after(PAUSE_MIN_S + 0.1)
    assert not trusts_after(DISTRUST_S / 2)
    assert trusts_after(DISTRUST_S / 2)


def test_undetected_pause_and_apply_wait_total_at_most_five_seconds() -> None:
    """The manual promises a write at most 5 s past its timeout: a short pause, then the wait for its entry."""
    assert PAUSE_MIN_S + OVERDUE_S_MAX <= 5
