"""`/v1/search`, and the lists of locks, elections and semaphores."""

from __future__ import annotations

from typing import Any

import pytest
from raftkv_transport_http_falcon.api.keyspace import lock_lists, search


def pages(served: Any, path: str) -> list[Any]:
    found = [served.get(path).json()]
    while "next" in found[-1]:
        found.append(served.get(found[-1]["next"]).json())
    return found


def test_search_finds_any_substring_after_the_prefix(served: Any) -> None:
    """Case does not matter, keys need not be text, and neither the prefix itself nor a value is searched."""
    for key in ("app/db/TimeOut", "app/gr%C3%9Cn", "app/x", "app/%FFtimeout", "other/timeout"):
        served.request("PUT", f"/v1/kv/{key}", b"timeout")
    answer = served.get("/v1/search?prefix=app/&contains=timeout").json()
    assert [row.get("key") or row["key_base64"] for row in answer["rows"]] == ["app/db/TimeOut", "YXBwL/90aW1lb3V0"]
    assert (answer["searched"], "next" in answer, "value" in answer["rows"][0]) == (4, False, False)
    for query, count in (("contains=%C3%BC", 1), ("contains=%FF", 1), ("prefix=app/&contains=app", 0)):
        assert len(served.get(f"/v1/search?{query}").json()["rows"]) == count, query
    for folder, count in (("", 1), ("a", 1), ("ap", 0)):
        assert len(served.get(f"/v1/search?prefix=app/&folder={folder}&contains=pp/x").json()["rows"]) == count
    served.get("/v1/search?prefix=app/&folder=other/&contains=x").assert_problem(400, "bad_parameter")
    served.get("/v1/search?prefix=app/").assert_problem(400, "bad_parameter")


def test_search_includes_values_on_request(served: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """It returns the values, still finds names, and takes shorter steps through large values."""
    monkeypatch.setattr(search, "_READ_BYTES", 1_000)
    large = {f"large{number:02}": b"x" * 1_000 for number in range(20)}
    served.call(lambda: served.store.set_up(a=b"host DB-1", b=b"db-2", z=b"\xffdb-1", **{"db-1": b""}, **large))
    steps = pages(served, "/v1/search?contains=db-1&values=true")
    found = [(row["key"], row.get("value")) for step in steps for row in step["rows"]]
    assert found == [("a", "host DB-1"), ("db-1", ""), ("z", None)]
    assert [step["searched"] for step in steps] == [13, 10, 1]


@pytest.mark.parametrize("limit", [1, 2, 100])
def test_search_reads_each_key_once_in_bounded_steps(
    served: Any, monkeypatch: pytest.MonkeyPatch, limit: int
) -> None:
    """No step reads more than its share, and together they look at each key once."""
    monkeypatch.setattr(search, "_READ_KEYS", 3)
    monkeypatch.setattr(search, "_READS_MAX", 2)
    keys = [f"k{number:02}" for number in range(24)]
    served.call(lambda: served.store.set_up(**dict.fromkeys(keys, b"")))
    steps = pages(served, f"/v1/search?contains=2&limit={limit}")
    assert [row["key"] for step in steps for row in step["rows"]] == [key for key in keys if "2" in key]
    assert sum(step["searched"] for step in steps) == len(keys)
    assert all(step["searched"] <= 6 and len(step["rows"]) <= limit for step in steps)


def test_search_scans_fewer_keys_per_request_if_keys_are_long(served: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search, "_READ_BYTES", 1_000)
    served.call(lambda: served.store.set_up(**{f"{number:0400}": b"" for number in range(40)}))
    assert [step["searched"] for step in pages(served, "/v1/search?contains=x")] == [30, 10]


@pytest.mark.parametrize("kind", ["locks", "elections", "semaphores"])
def test_paged_lock_list_matches_the_individual_locks(
    served: Any, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """Pages end by names or by claims and miss none. Other keys among the claims hide no name."""
    for name in ("a", "red/1", "red/2", "x%252F"):
        assert served.request("POST", f"/v1/{kind}/{name}?ttl_s=600" + "&holders=2" * (kind == "semaphores")).status
    for stray in ("b", "blocked/key", "c%25/key"):
        served.request("PUT", f"/v1/kv/{kind}/{stray}", b"")
    (whole,) = pages(served, f"/v1/{kind}")
    assert [each["name"] for each in whole["names"]] == ["a", "blocked", "red/1", "red/2", "x%2F"]
    assert whole["names"][0] == served.get(f"/v1/{kind}/a").json()
    assert "is not a lock key" in whole["names"][1]["problem"]
    assert served.get(f"/v1/{kind}?prefix=red/").json()["names"] == whole["names"][2:4]
    assert [each for page in pages(served, f"/v1/{kind}?limit=1") for each in page["names"]] == whole["names"]
    monkeypatch.setattr(lock_lists, "_CLAIMS_MAX", 2)
    assert [page["names"] for page in pages(served, f"/v1/{kind}")] == [
        whole["names"][at : at + 2] for at in (0, 2, 4)
    ]
