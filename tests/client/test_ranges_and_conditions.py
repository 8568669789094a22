"""Counts, continued ranges, previous values, and prefixes and range conditions in transactions."""

from __future__ import annotations

import asyncio

import pytest

from raftkv_client import AsyncClient, Client, InvalidRequest
from raftkv_client.transactions import compare, delete, get, put, unchanged
from raftkv_core import commands
from raftkv_testing.deployment import DEADLINE_S


@pytest.fixture(params=["", "tenant"])
def db(store_url, request):
    """A client with or without a namespace. Keys outside the namespace would spoil its results."""
    with Client(store_url, timeout=DEADLINE_S, namespace=request.param) as client:
        if request.param:
            with Client(store_url) as outside:
                outside.put_many({"a/outside": "", "tenant0": "", "tenant/": ""})
        client.put_many({"a/1": "1", "a/2": "2", "a0": "neighbour"})
        yield client


def test_count_and_continuing_after_a_key(db):
    before = db.put("a/3", "3")
    db.delete("a/1")
    assert (db.count("a/"), db.count("a/", revision=before), db.count(), db.count(start="a/3")) == (2, 3, 3, 2)
    assert [entry.key for entry in db.range("a/", after="a/2")] == ["a/3"]
    assert [entry.key for entry in db.range("a/", after="a/3", reverse=True)] == ["a/2"]


def test_stale_reads_take_a_bound_on_their_age(db):
    """The store refuses the bound at another level, which shows that it arrives."""
    assert db.get("a/1", level="stale", max_lag=0).text == "1"
    assert db.count("a/", level="stale", max_lag=0) == len([*db.range("a/", level="stale", max_lag=0)]) == 2
    with pytest.raises(InvalidRequest, match="max_lag_ms"):
        db.get("a/1", max_lag=1)


def test_get_has_the_same_fields_as_a_range(db):
    db.put("a/1", "again")
    assert db.get("a/1") == next(db.range("a/1"))
    assert db.get("a/1").version == 2


def test_watch_reports_previous_entries(db):
    old = db.get("a/1")
    with db.watch("a/", previous=True) as changes:
        db.put("a/1", "new")
        new = db.get("a/1")
        db.delete("a/1")
        db.put("a/1", "created")
        assert [next(changes).previous for _ in range(3)] == [old, new, None]


def test_async_watch_waits_for_a_limited_time(store_url):
    async def main():
        async with AsyncClient(store_url, timeout=DEADLINE_S) as db, db.watch("a/") as changes:
            assert await changes.wait(0) is None
            await db.put("a/1", "1")
            return await changes.wait(DEADLINE_S)

    assert asyncio.run(main()).key == "a/1"


def test_transaction_reads_and_deletes_a_prefix(db):
    everything, below, deleted = db.txn(then=[get(prefix=""), get(prefix="a/"), delete(prefix="a/")]).results
    assert ([each.key for each in everything], len(below), deleted) == (["a/1", "a/2", "a0"], 2, 2)
    with pytest.raises(ValueError, match="every key"):
        delete(prefix="")
    with pytest.raises(TypeError, match="either a key"):
        get("a", prefix="a/")


@pytest.mark.parametrize("change", [put("a/1", "changed"), put("a/new", ""), delete("a/1")], ids=str)
def test_unchanged_notices_every_kind_of_change_below_its_prefix(db, change):
    """A change beside the prefix does not count. The condition also works in a transaction without writes."""
    since = db.range("a/").revision
    db.put("a0", "changed")
    assert db.txn([unchanged("a/", since=since)], [put("result", "first")])
    changed = db.txn(then=[change]).revision
    assert not db.txn([unchanged("a/", since=since)], [put("result", "second")])
    assert not db.txn([unchanged("a/", since=since)])
    assert db.txn([unchanged("a/", since=changed)], [get("result")]).results[0][0].text == "first"


def test_unchanged_fails_once_its_revision_is_compacted(served, db):
    """The history could no longer show a deletion. The compacted revision itself is still a valid `since`."""
    since = db.put("a0", "first")
    compacted = db.put("a0", "second")
    assert db.txn([unchanged("a/", since=since)])
    served.call(lambda: served.store.apply(commands.compact(compacted)))
    assert not db.txn([unchanged("a/", since=since)], [put("result", "")])
    assert db.get("result") is None
    assert db.txn([unchanged("a/", since=compacted)])


def test_unchanged_with_an_empty_prefix_covers_all_keys(db):
    since = db.put("z", "")
    assert db.txn([unchanged("", since=since)])
    db.delete("z")
    assert not db.txn([unchanged("", since=since)])


def test_condition_holds_for_every_key_of_a_range(db):
    assert db.txn([compare("b/", "version", "=", 0, end="b0")])
    assert not db.txn([compare("a/", "version", "=", 0, end="a0")])


@pytest.mark.parametrize(
    ("other", "remedy"),
    [
        (compare("a0", "mod_revision", "=", 1), "version and create_revision"),
        (compare("b", "mod_revision", ">", 1, end="c"), "only with <"),
    ],
)
def test_condition_whose_meaning_would_change_beside_unchanged_is_refused(db, other, remedy):
    with pytest.raises(InvalidRequest, match=remedy):
        db.txn([unchanged("a/", since=1), other])
