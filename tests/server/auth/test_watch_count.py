"""Workers end the watches beyond a lowered limit together."""

import asyncio

import pytest

from raftkv_server.rates import watch_count
from raftkv_server.rates.prefix_usage import UsageCounters


class Counts(dict):
    """The node's count of each worker's watches, a turn of the loop away."""

    async def count_watches(self, worker, _name, watches):
        self[worker] = watches
        others = sum(self.values()) - watches
        await asyncio.sleep(0)
        return others


@pytest.mark.parametrize(("held", "most"), [([10, 11], 1), ([1] * 8, 7), ([9, 1], 5), ([3, 4], 0), ([3, 4], 7)])
async def test_lowering_the_watch_limit_cancels_only_the_watches_above_the_new_limit(monkeypatch, held, most):
    """Also if the limit does not divide among the workers."""
    monkeypatch.setattr(watch_count, "CLOSING_S", 0)
    node = Counts(enumerate(held))
    tallies = [UsageCounters("red", "", lambda *_: None) for _ in held]
    workers = [watch_count.WatchCount(node, tally, number) for number, tally in enumerate(tallies)]
    for worker, count in zip(workers, held, strict=True):
        for _ in range(count):
            await worker.open(None)
        worker.set_limit(most)
    await asyncio.gather(*(each.ending for each in workers))
    assert sum(each.watches for each in tallies) == most
