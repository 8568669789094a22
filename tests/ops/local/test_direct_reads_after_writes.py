"""A get on the caller's thread sees all of an acknowledged write, and never a closed or corrupt store."""

from __future__ import annotations

import asyncio
from contextlib import contextmanager
from unittest.mock import Mock

import pytest

from raftkv_client import Client
from raftkv_core.errors import StorageError
from raftkv_ops.local import direct_reads
from raftkv_testing.waiting import DEADLINE_S, wait_for

CHANGES_MAX = 4


@pytest.fixture
def db(tmp_path, monkeypatch):
    monkeypatch.setattr(direct_reads, "_CHANGES_MAX", CHANGES_MAX)
    with Client(f"file:{tmp_path}", timeout=DEADLINE_S) as client:
        yield client


def node_of(db):
    return db._operations.nodes.local._shared.store._host.node


def get_directly(db, key):
    """Wait until the fast path serves the key, and return its value or None."""
    (entry,) = wait_for(lambda: node_of(db).direct_reads.get(key.encode()), "a direct get")
    return entry and entry.text


@contextmanager
def without_commits(db):
    """Keep new writes in the write buffer, so that only the view's own copy of the rows can show them."""
    node = node_of(db)
    parts = node._runtime.parts
    committer = parts.state.committer
    asyncio.run_coroutine_threadsafe(committer.make_durable(parts.machine.applied.index), node._loop).result()
    asyncio.run_coroutine_threadsafe(committer.pause(), node._loop).result()
    try:
        yield
    finally:
        node._loop.call_soon_threadsafe(committer.resume)


@pytest.mark.parametrize("count", [2, CHANGES_MAX, CHANGES_MAX + 1, CHANGES_MAX + 2])
def test_get_sees_every_key_of_a_write(db, count):
    """No key keeps its old value, whether the view follows the changes one by one or is opened anew."""
    keys = [f"many/{number}" for number in range(count)]
    db.put_many(dict.fromkeys(keys, "old"))
    with without_commits(db):
        assert get_directly(db, keys[0]) == "old"
        db.put_many(dict.fromkeys(keys, "new"))
        assert [get_directly(db, key) for key in keys] == ["new"] * count


def test_get_sees_the_end_of_a_lease_with_many_keys(db):
    """All keys of a revoked lease are gone at once."""
    keys = [f"many/{number}" for number in range(2 * CHANGES_MAX)]
    with db.lease(600) as lease:
        db.put_many(dict.fromkeys(keys, "1"), lease=lease)
        assert get_directly(db, keys[0]) == "1"
    assert [get_directly(db, key) for key in keys] == [None] * len(keys)


def test_get_sees_a_large_write_after_a_small_one_has_followed(db):
    """A view that has missed a write does not skip it to follow the next."""
    keys = [f"many/{number}" for number in range(2 * CHANGES_MAX)]
    db.put_many(dict.fromkeys(keys, "old"))
    with without_commits(db):
        assert get_directly(db, keys[0]) == "old"
        db.put_many(dict.fromkeys(keys, "new"))
        db.put("other", "1")
        assert [get_directly(db, key) for key in keys] == ["new"] * len(keys)


def test_replaced_view_is_closed_only_after_its_reader_has_left(db):
    """The node keeps serving meanwhile. A transaction that stayed open would keep storage from reusing its pages."""
    db.put("key", "1")
    reads = node_of(db).direct_reads

    def enter_view():
        """Return the view with its lock held, as during a get; None if there is no view now."""
        reads._view_lock.acquire()
        view = reads.get(b"key") and reads._view
        if view is None:
            reads._view_lock.release()
        return view

    view = wait_for(enter_view, "a view")
    try:
        db.put("key", "2")
        wait_for(lambda: reads._view is not view, "the withdrawal of the view")
        assert db.get("key", level="linearizable").text == "2"
        assert is_open(view.txn)
    finally:
        reads._view_lock.release()
    wait_for(lambda: not is_open(view.txn), "the end of the old transaction")


@pytest.mark.parametrize("finding", ["diverged", "unreadable"])
def test_corrupt_store_serves_no_direct_get(db, monkeypatch, finding):
    """The get is left to the route, which reports the corruption instead of returning a wrong value."""
    db.put("key", "1")
    assert get_directly(db, "key") == "1"
    reads = node_of(db).direct_reads
    if finding == "diverged":
        monkeypatch.setattr(reads, "_digest_check", Mock(faulty="its digest differs"))
    else:
        monkeypatch.setattr(reads, "_scrubber", Mock(census=Mock(unreadable_tables={"kv"})))
    assert reads.get(b"key") is None


def is_open(txn):
    try:
        txn.get("kv", b"key")
    except StorageError:
        return False
    return True
