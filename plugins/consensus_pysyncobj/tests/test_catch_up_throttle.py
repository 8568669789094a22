"""How fast a member that is behind catches up, and when there is no limit."""

from __future__ import annotations

from typing import Any

from raftkv_consensus_pysyncobj.catch_up_throttle import Throttle

RATE = 1_000_000


class Clock:
    now = 100.0

    def monotonic(self) -> float:
        return self.now


def throttle_of(clock: Any) -> Throttle:
    return Throttle(clock, RATE, burst_s=0.1)


def test_throughput_matches_the_configured_rate() -> None:
    """Sending for ten seconds whenever it is allowed gives ten seconds' worth of data and at most one burst."""
    clock = Clock()
    throttle = throttle_of(clock)
    sent = 0
    while clock.now < 110.0:
        if not throttle.wait_s("node2"):
            throttle.sent("node2", 50_000)
            sent += 50_000
        clock.now += 0.013
    assert 10 * RATE <= sent <= 10.2 * RATE


def test_send_larger_than_the_burst_limit_delays_the_next_send() -> None:
    """A part is never split, so it may exceed the allowance; the next one waits for the difference."""
    clock = Clock()
    throttle = throttle_of(clock)
    assert throttle.wait_s("node2") == 0.0
    throttle.sent("node2", 600_000)
    assert round(throttle.wait_s("node2"), 6) == 0.5
    clock.now += 0.5
    assert round(throttle.wait_s("node2"), 6) == 0.0


def test_send_allowance_is_capped_at_one_burst_after_a_long_idle_period() -> None:
    """Even after an idle hour, only one burst is sent at once."""
    clock = Clock()
    throttle = throttle_of(clock)
    throttle.sent("node2", 1)
    clock.now += 3_600.0
    throttle.sent("node2", 300_000)
    assert round(throttle.wait_s("node2"), 6) == 0.2


def test_throttling_one_member_does_not_delay_other_members() -> None:
    """A member that catches up does not delay another one."""
    throttle = throttle_of(Clock())
    throttle.sent("node2", RATE)
    assert throttle.wait_s("node3") == 0.0


def test_catch_up_rate_limit_grows_with_the_write_rate() -> None:
    """With writes at ten times the rate, twice that is sent: the member gains as fast as the log grows, plus the
    rate."""
    clock = Clock()
    throttle = throttle_of(clock)
    sent = written = 0
    while clock.now < 110.0:
        while not throttle.wait_s("node2"):
            throttle.sent("node2", 50_000)
            sent += 50_000
        throttle.written(100_000)
        written += 100_000
        clock.now += 0.01
    assert 2 * written + 9 * RATE <= sent <= 2 * written + 11 * RATE


def test_catch_up_burst_is_bounded_after_many_writes() -> None:
    """A member that accepts nothing for a while is not flooded later."""
    clock = Clock()
    throttle = throttle_of(clock)
    throttle.sent("node2", 2 * RATE)
    for _ in range(1_000):
        throttle.written(RATE)
    sent = 0
    while not throttle.wait_s("node2"):
        throttle.sent("node2", 50_000)
        sent += 50_000
    assert 10 * RATE <= sent <= 10.2 * RATE


def test_writes_do_not_raise_the_send_allowance_of_an_up_to_date_member() -> None:
    """Later writes add no allowance for a member that has caught up."""
    clock = Clock()
    throttle = throttle_of(clock)
    throttle.sent("node2", 1)
    clock.now += 1.0
    throttle.written(RATE)
    throttle.sent("node2", RATE)
    assert round(throttle.wait_s("node2"), 6) == 0.9
