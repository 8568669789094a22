"""Putting and removing more keys than fit into one transaction."""

from __future__ import annotations

from typing import Any

import pytest

from raftkv_client import Client, Conflict
from raftkv_client.steps import bulk
from raftkv_client.transactions import add, compare, delete, get, put
from raftkv_core.errors import OutcomeUnknown, Refused
from raftkv_core.limits import LARGE_VALUE_BYTES_MAX

LARGE = b"x" * LARGE_VALUE_BYTES_MAX
"""A value so large that one command may replace fewer than twenty."""


def test_put_many_accepts_mappings_and_iterables(db: Client) -> None:
    """Keys from mappings and iterables are put in order, also with large values."""
    entries = {f"a/{number:04d}": str(number) for number in range(600)}
    revision = db.put_many(entries)
    listing = db.range("a/")
    assert {entry.key: entry.text for entry in listing} == entries
    assert listing.revision == revision == 3
    assert db.put_many((b"\xff%d" % number, LARGE) for number in range(3)) == 6
    assert db.put_many([]) == 0


@pytest.mark.parametrize("large", [LARGE, bytes(len(LARGE)), "é".encode() * (len(LARGE) // 2)], ids=["x", "0", "é"])
def test_put_many_handles_long_keys_and_large_values(db: Client, large: bytes) -> None:
    """Neither long keys nor JSON's escapes make a part too large."""
    entries = {f"{number:04000d}": b"" for number in range(200)} | {"large": large}
    db.put_many(entries)
    assert {entry.key: entry.value for entry in db.range()} == entries


def test_batch_returns_results_in_order(db: Client) -> None:
    """Results come in order for all kinds of operations, however many transactions they need."""
    counted = db.batch(add("n") for _ in range(600))
    assert counted == list(range(1, 601))
    (found,), *others = db.batch([get("n"), put("a", "1"), delete("n"), delete("n")])
    assert (found.text, others) == ("600", [None, 1, 0])
    assert db.batch([]) == []


def test_batch_rejects_a_mapping(db: Client) -> None:
    """`batch` refuses a mapping, which only `put_many` accepts."""
    with pytest.raises(TypeError, match=r"made by put\(\).*not 'a'"):
        db.batch({"a": "1"})  # type: ignore[arg-type]
    with pytest.raises(TypeError, match=r"made by put\(\)"):
        db.batch([compare("a", "version", ">", 0)])


def test_failed_counter_increment_names_the_key_in_the_error(db: Client) -> None:
    db.put("a", "x")
    with pytest.raises(Conflict, match="'a' is not a 64-bit decimal integer"):
        db.txn(then=[add("b"), add("a")])
    with pytest.raises(Conflict, match="'b' would need more than 64 bits"):
        db.batch([add("b", (1 << 63) - 1), add("b")])


def test_put_many_attaches_all_keys_to_the_given_lease(db: Client) -> None:
    """All keys of a registration end together."""
    with db.lease(ttl=600) as lease:
        db.put_many({"a": "1", "b": "2"}, lease=lease)
        assert [entry.lease for entry in db.range()] == [lease.lease] * 2
    assert list(db.range()) == []


@pytest.mark.long
def test_delete_range_removes_more_than_a_thousand_keys(db: Client, served: Any) -> None:
    """Keys outside the range remain."""
    for number in range(1_205):
        served.store.put(b"a/%04d" % number, b"x")
    db.put_many({"a": "1", "b/1": "2", b"b/\xff": "3", "c": "4"})
    assert db.delete_range("a/") == 1_205
    assert db.delete_range("a/") == 0
    assert db.delete_range(start="b", end="c") == 2
    assert [entry.key for entry in db.range()] == ["a", "c"]


def test_delete_range_refuses_an_empty_prefix(db: Client) -> None:
    """A prefix that is empty by mistake removes nothing."""
    db.put("a", "x")
    with pytest.raises(ValueError, match="start=''"):
        db.delete_range("")
    assert db.delete_range(start="") == 1


def test_put_many_and_delete_range_handle_large_existing_values(db: Client, served: Any) -> None:
    """The client sends fewer operations at a time, because one command may only affect so many bytes."""
    keys = [f"a/{number}" for number in range(20)]
    for key in keys:
        served.store.put(key.encode(), LARGE)
    db.put_many(dict.fromkeys(keys[:18], "x"))
    for key in keys:
        served.store.put(key.encode(), LARGE)
    assert db.delete_range("a/") == 20


def test_batch_is_applied_once_after_a_lost_response(db: Client, served: Any) -> None:
    """The client sends the part again, and it is applied once."""
    served.store.error_once = OutcomeUnknown("no outcome within the time")
    db.put_many({"a/1": "x", "a/2": "y"})
    assert [entry.version for entry in db.range("a/")] == [1, 1]
    served.store.error_once = OutcomeUnknown("no outcome within the time")
    assert db.delete_range("a/") == 2


def test_failed_put_many_keeps_the_batches_written_before_the_failure(db: Client) -> None:
    """Each part is written entirely or not at all, and nothing after the failed one."""
    entries = {f"a/{number:04d}": "x" for number in range(600)}
    entries["a/0300"] = b"x" * (LARGE_VALUE_BYTES_MAX + 1)  # type: ignore[assignment]
    with pytest.raises(Exception, match="bytes"):
        db.put_many(entries)
    assert len(list(db.range("a/"))) == 256
    with pytest.raises(Conflict):
        db.put_many({"b": "x"}, lease="1")


@pytest.mark.parametrize(
    ("earlier", "outcome"),
    [([add("n")], "not_applied"), ([get("n")] * bulk.PART, "not_applied"), ([add("n")] * bulk.PART, "unknown")],
    ids=["same transaction", "after reads", "after writes"],
)
def test_failed_batch_reports_not_applied_only_if_nothing_was_written(db: Client, earlier: Any, outcome: str) -> None:
    db.put("text", "x")
    with pytest.raises(Conflict) as raised:
        db.batch([*earlier, add("text")])
    assert raised.value.outcome == outcome
    assert (db.get("n") is None) == (outcome == "not_applied")


@pytest.mark.parametrize(("pages", "outcome"), [(0, "not_applied"), (1, "unknown")])
def test_failed_delete_range_reports_not_applied_only_if_nothing_was_deleted(
    db: Client, served: Any, monkeypatch: pytest.MonkeyPatch, pages: int, outcome: str
) -> None:
    db.put_many({"a/0": "x", "a/1": "x"})

    def delete_until_sealed(key: str) -> Any:
        if key == f"a/{pages}":
            served.store.error = Refused("sealed", code="sealed")
        return delete(key)

    monkeypatch.setattr(bulk, "PAGE", 1)
    monkeypatch.setattr(bulk.transactions, "delete", delete_until_sealed)
    with pytest.raises(Conflict) as raised:
        db.delete_range("a/")
    served.store.error = None
    assert (raised.value.outcome, len(list(db.range("a/")))) == (outcome, 2 - pages)
