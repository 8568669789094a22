"""A get takes no lock, so it must return its snapshot's row however its steps interleave with the writer's."""

from __future__ import annotations

import sys
from itertools import count

import pytest
from raftkv_storage_memory import tables
from raftkv_storage_memory.tables import Lifetime, MemoryTables


def run_interrupted(function, line_number, interruption):
    """Call `function`, and call `interruption` before its nth line in the engine. Return whether it came that far."""
    lines = count()
    interruptions = []

    def trace(frame, event, _argument):
        if event == "line" and frame.f_code.co_filename == tables.__file__ and next(lines) == line_number:
            interruptions.append(interruption())
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        function()
    finally:
        sys.settrace(previous)
    return bool(interruptions)


def make_steps(change, is_changed_before):
    """Return a get that checks an old snapshot, and a writer that changes the row and closes a newer snapshot."""
    store = MemoryTables(Lifetime())
    store.apply({"kv": {b"key": b"old"}})
    oldest = store.pin()
    store.apply({"kv": {b"other": b"1"}})
    newer = store.pin()
    if is_changed_before:
        store.apply({"kv": {b"key": b"between"}})

    def get():
        assert store.get("kv", b"key", oldest) == b"old"

    def write():
        store.apply({"kv": {b"key": change}})
        store.unpin(newer)

    return get, write


@pytest.mark.parametrize("change", [b"new", None])
@pytest.mark.parametrize("interrupted", ["get", "writer"])
@pytest.mark.parametrize("is_changed_before", [False, True])
def test_get_keeps_its_snapshot_at_each_point_of_a_commit(change, interrupted, is_changed_before):
    """The writer runs between any two lines of a get, and a get between any two lines of the writer."""
    for line_number in count():
        get, write = make_steps(change, is_changed_before)
        outer, inner = (get, write) if interrupted == "get" else (write, get)
        if not run_interrupted(outer, line_number, inner):
            break
    assert line_number > 5
