"""On a saturated link, the proposer sends only writes that can still finish."""

from collections import deque
from unittest.mock import Mock

from raftkv_server.node.writes.batches import Batch
from raftkv_server.node.writes.byte_window import ByteWindow


def test_writes_that_would_expire_in_flight_are_refused():
    """One slow entry refuses nothing. After several, a write needs twice their latency, unless it is the last."""
    window = ByteWindow(0)

    def queue_of(*deadlines):
        return deque(Batch(Mock(), 0, [bytes(50_000)], deadline) for deadline in deadlines)

    def refused_after_a_slow_entry(*deadlines):
        window.end(window.take_next(queue_of(5), 0), 1.0, 0)
        return [batch.deadline for batch in window.take_expiring(queue_of(*deadlines), 0)]

    assert refused_after_a_slow_entry(0.5, 1.5, 2.5, 5) == []
    assert refused_after_a_slow_entry(0.5, 1.5, 2.5, 5) == [0.5, 1.5]
    assert refused_after_a_slow_entry(0.5, 1.5) == [0.5]


def test_queued_write_is_refused_only_if_its_time_left_is_below_the_recent_latency():
    """Without newer large writes in the queue, a write is refused only if less than the recent latency is left."""
    window = ByteWindow(0)
    queue = deque(Batch(Mock(), 0, [bytes(300_000)], 5) for _ in range(5))
    for _ in range(2):
        window.end(window.take_next(queue, 0), 1.0, 3)
    queue.append(Batch(Mock(), 0, [b"small"], 8))
    assert window.take_expiring(queue, 3.5) == []
    assert len(window.take_expiring(queue, 4.5)) == 3


def test_old_latency_samples_do_not_cause_later_writes_to_be_refused():
    """Only large writes measure the latency, so the next burst may come hours after the last sample."""
    window = ByteWindow(0)
    queue = deque(Batch(Mock(), 0, [bytes(300_000)], deadline) for deadline in (5, 5, 65, 65, 65))
    for _ in range(2):
        window.end(window.take_next(queue, 0), 3.0, 3)
    assert window.take_expiring(queue, 60) == []
