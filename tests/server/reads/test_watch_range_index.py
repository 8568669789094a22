"""Finding the ranges that hold a key."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv_core.values import above_prefix
from raftkv_server.reads.watch_range_index import KeyRange, Ranges

keys = st.text("ab\xff", max_size=3).map(lambda text: text.encode("latin-1"))
ranges = st.one_of(
    keys.map(lambda key: (key, key + b"\0")),
    keys.map(lambda key: (key, above_prefix(key))),
    st.tuples(keys, st.none() | keys).filter(lambda wanted: wanted[1] is None or wanted[0] < wanted[1]),
)


@given(st.lists(ranges, max_size=30, unique=True), st.data(), keys)
def test_lookup_finds_all_ranges_containing_a_key(added: list[KeyRange], data: st.DataObject, key: bytes) -> None:
    """A watch hears of every change in its range and of no other, whatever kind of range it is."""
    known = Ranges()
    for wanted in added:
        known.add(wanted)
    removed = data.draw(st.lists(st.sampled_from(added), unique=True)) if added else []
    for wanted in removed:
        known.remove(wanted)
    holding = [(start, end) for start, end in added if start <= key and (end is None or key < end)]
    assert Counter(known.of(key)) == Counter(holding) - Counter(removed)


@pytest.mark.parametrize(
    "range_of",
    [
        lambda number: (b"%06d" % number, b"%06d5" % number),
        lambda number: (b"%06d" % number, b"%06d" % (number + 3)),
        lambda number: (b"%06d" % (5_000 - number), b"%06d" % (5_001 + number)),
    ],
    ids=["apart", "overlapping", "nested"],
)
def test_index_operations_need_few_comparisons_with_thousands_of_ranges(range_of: Callable[[int], KeyRange]) -> None:
    """Adding a range, removing one, and looking up a key that few contain, each compare with few of 5,000 ranges."""
    compared = [0]

    class Counted(bytes):
        def __lt__(self, other: bytes) -> bool:
            compared[0] += 1
            return bytes.__lt__(self, other)

    known = Ranges()
    for number in range(5_000):
        known.add(range_of(number))
    assert known.of(Counted(b"z")) == []
    assert 1 <= len(known.of(Counted(b"000001"))) <= 3
    start, end = range_of(2_500)
    known.remove((Counted(start), end))
    known.add((Counted(start), end))
    assert 0 < compared[0] < 500
