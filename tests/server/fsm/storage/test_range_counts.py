"""Counts of ranges are exact whatever is remembered, and later ones scan little."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from random import Random
from typing import Any

import pytest

from raftkv_core import commands
from raftkv_server.fsm.storage import range_counts, reads
from tests.server.fsm.checks import Pending
from tests.server.fsm.harness import Node

KEYS = [b"%02d" % number for number in range(40)]


def test_range_counts_match_a_reference_model_under_random_operations(
    begun: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One counter serves old and new views, at any kept revision, between puts, deletes, compactions and
    installed snapshots."""
    for name, value in {"CACHED_KEYS_MIN": 1, "CHANGE_COST_KEYS": 1}.items():
        monkeypatch.setattr(range_counts, name, value)
    random, counter = Random(1), range_counts.RangeCounter()
    states: list[set[bytes]] = [set()]
    compacted = 0
    with ExitStack() as stack:
        views: list[Any] = []
        for _ in range(80):
            put, deleted = random.sample(KEYS, random.randint(1, 4)), random.sample(KEYS, random.randint(0, 2))
            begun.do(commands.txn([], [*commands.op_puts(put, put), *map(commands.op_delete, deleted)]))
            states.append((states[-1] | {*put}) - {*deleted})
            if random.random() < 0.2:
                compacted = random.randint(max(compacted, len(states) - 3), len(states) - 1)
                begun.do(commands.compact(compacted))
            begun.commit()
            if random.random() < 0.1:
                stack.close()
                views.clear()
                begun.install(begun.stream())
            views = [*views[-3:], (stack.enter_context(begun.storage.read()), compacted, len(states) - 1)]
            for _ in range(random.choice([0, 0, 8])):
                txn, oldest, newest = random.choice(views)
                start, end = random.choice([b"", *KEYS]), random.choice([b"30", None])
                revision = random.choice([None, random.randint(oldest, newest)])
                keys = states[newest if revision is None else revision]
                found = reads.range_rows(txn, start, end, revision=revision, limit=1, count=True, counter=counter)
                assert found[2] == sum(start <= key < (end or b"z") for key in keys), (start, end, revision)


class Measured(Pending):
    """Counts the rows that scans yield, and their bytes."""

    rows = size = 0

    def scan(self, *table_and_range: Any, **options: Any) -> Iterator[tuple[bytes, bytes]]:
        for row in super().scan(*table_and_range, **options):
            self.rows += 1
            self.size += len(row[1])
            yield row


def test_later_pages_reuse_the_cached_count(begun: Node) -> None:
    """After the first page of a list, a page and its count cost about two pages, even while others write."""
    keys = [b"a%04d" % number for number in range(2_000)]
    for part in (keys[:1_000], keys[1_000:]):
        begun.do(commands.txn([], commands.op_puts(part, part)))
    counter = range_counts.RangeCounter()
    for first in range(0, 500, 100):
        view = Measured(begun.machine)
        page, more, count = reads.range_rows(view, keys[first], b"b", revision=2, count=True, counter=counter)
        assert ([key for key, _record in page], more, count) == (keys[first : first + 100], True, 2_000 - first)
        assert view.rows > 2_000 if first == 0 else view.rows < 250
        begun.do(commands.delete(keys[first + 150]))


def test_cached_count_is_evicted_if_it_does_not_speed_up_counting(begun: Node) -> None:
    """A remembered count that was of no use is dropped, even if the new count is too small to take its place."""
    keys = [b"a%04d" % number for number in range(1_000)]
    begun.do(commands.txn([], commands.op_puts(keys, keys)))
    counter = range_counts.RangeCounter()
    for first in (0, 995, 995):
        view = Measured(begun.machine)
        assert reads.range_rows(view, keys[first], None, limit=0, count=True, counter=counter)[2] == 1_000 - first
    assert view.rows < 10


def test_counting_a_range_does_not_read_large_values_from_the_history(begun: Node) -> None:
    """Each change holds the value that it replaced, so a few may cost more than a scan of the range."""
    keys = [b"a%04d" % number for number in range(1_000)]
    begun.do(commands.txn([], commands.op_puts(keys, keys)))
    counter = range_counts.RangeCounter()
    reads.range_rows(Pending(begun.machine), b"a", b"b", count=True, counter=counter)
    for _ in range(20):
        begun.do(commands.put(b"large", bytes(500_000)))
    for revision in (None, 1):
        view = Measured(begun.machine)
        assert reads.range_rows(view, b"a", b"b", revision=revision, count=True, counter=counter)[2] == 1_000
        assert view.size < 500_000
