"""A process that was paused distrusts the writes that it reads next."""

from __future__ import annotations

from raftkv_server._util.pause_detector import DISTRUST_S, LOOK_S, STILL_S, Standstill


def test_only_what_follows_a_standstill_is_mistrusted() -> None:
    """The distrust is brief, and a process that is merely busy or idle is trusted."""
    now = 1_000.0
    standstill = Standstill(lambda: now)

    def trusts_after(seconds: float) -> bool:
        nonlocal now
        now += seconds
        return standstill.look() >= standstill.distrusted_until

    assert trusts_after(STILL_S)
    assert trusts_after(LOOK_S)
    assert not trusts_after(STILL_S + 0.1)
    assert not trusts_after(DISTRUST_S / 2)
    assert trusts_after(DISTRUST_S / 2)
