"""Leases over HTTP: explicit ones, a key's own time to live, and leases in transactions. Also counters."""

from __future__ import annotations

import json
from typing import Any

import pytest

JSON = {"Content-Type": "application/json"}


def grant(served: Any, ttl_s: float = 30) -> str:
    answer = served.request("POST", f"/v1/leases?ttl_s={ttl_s}")
    assert answer.status == 200
    lease: str = answer.json()["lease"]
    return lease


def test_revoking_a_lease_deletes_its_keys(served: Any) -> None:
    """A lease is listed with its time and keys, renewed and ended. Then its keys are gone."""
    lease = grant(served)
    for key in ("b", "a"):
        put = served.request("PUT", f"/v1/kv/{key}?lease={lease}", b"x")
        assert (put.status, put.headers["raftkv-lease"]) == (204, lease)
    assert served.get("/v1/kv?prefix=a").json()["rows"][0]["lease"] == lease
    seen = served.get(f"/v1/leases/{lease}").json()
    assert seen == {"lease": lease, "ttl_s": 30, "left_s": 30, "keys": [{"key": "a"}, {"key": "b"}]}
    assert served.request("POST", f"/v1/leases/{lease}").json() == {"lease": lease, "ttl_s": 30}
    assert served.request("DELETE", f"/v1/leases/{lease}").status == 204
    assert served.get("/v1/kv").json()["rows"] == []
    for method in ("GET", "POST", "DELETE"):
        served.request(method, f"/v1/leases/{lease}").assert_problem(404, "lease_not_found")
    served.request("PUT", f"/v1/kv/a?lease={lease}", b"x").assert_problem(404, "lease_not_found")


def test_put_without_a_ttl_removes_the_previous_ttl(served: Any) -> None:
    """Putting the key again also removes the lease."""
    lease = served.request("PUT", "/v1/kv/a?ttl_s=2.5", b"x").headers["raftkv-lease"]
    assert served.get(f"/v1/leases/{lease}").json()["ttl_s"] == 2.5
    served.request("PUT", f"/v1/kv/b?lease={lease}", b"x").assert_problem(404, "lease_not_found")
    assert "raftkv-lease" not in served.request("PUT", "/v1/kv/a", b"y").headers
    served.get(f"/v1/leases/{lease}").assert_problem(404, "lease_not_found")


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [("PUT", "/v1/kv/a?ttl_s=9", b"x"), ("POST", "/v1/leases?ttl_s=9", b""), ("POST", "/v1/counters/a", b"")],
)
def test_retried_lease_grant_is_applied_once(served: Any, method: str, path: str, body: bytes) -> None:
    """The id of a new lease is derived from the idempotency key, so that a retry is the same command."""
    first, again = [served.request(method, path, body, {"Idempotency-Key": "i"}) for _ in range(2)]
    assert first.status == again.status
    assert first.headers.get("raftkv-lease") == again.headers.get("raftkv-lease")
    assert first.body == again.body
    assert len(served.get("/v1/leases").json()["leases"]) == ("counters" not in path)


def test_batch_keepalive_returns_a_zero_ttl_for_missing_leases(served: Any) -> None:
    """The answer marks leases that no longer exist."""
    leases = [grant(served) for _ in range(3)]
    served.request("DELETE", f"/v1/leases/{leases[1]}")
    body = json.dumps({"leases": leases * 400}).encode()
    rows = served.request("POST", "/v1/leases/keepalive", body, JSON).json()["leases"]
    assert rows == [{"lease": lease, "ttl_s": 0 if lease == leases[1] else 30} for lease in leases] * 400
    for wrong in (b"{}", b'{"leases": []}', b'{"leases": [1]}', b'{"leases": ["1"], "x": 1}', b"[]"):
        served.request("POST", "/v1/leases/keepalive", wrong, JSON).assert_problem(400, "malformed_body")


def test_leases_are_listed_page_by_page(served: Any) -> None:
    """Leases are sorted by id."""
    leases = sorted((grant(served) for _ in range(5)), key=lambda lease: int(lease, 16))
    found = []
    page = served.get("/v1/leases?limit=2").json()
    while True:
        found += [row["lease"] for row in page["leases"]]
        if "next" not in page:
            break
        page = served.get(page["next"]).json()
    assert found == leases


def test_transactions_support_leases_and_counters(served: Any) -> None:
    """Transactions can use new and existing leases, add to numbers, and compare leases by id."""
    lease = grant(served)
    transaction = {
        "then": [
            {"op": "put", "key": "a", "value": "1", "ttl_s": 5},
            {"op": "put", "key": "b", "value": "1", "lease": lease},
            {"op": "add", "key": "n", "delta": -2},
            {"op": "add", "key": "n"},
        ]
    }
    results = served.request("POST", "/v1/txn", json.dumps(transaction).encode(), JSON).json()["results"]
    assert results[1:] == [
        {"op": "put", "lease": lease},
        {"op": "add", "value": -2},
        {"op": "add", "value": -1},
    ]
    assert served.get(f"/v1/leases/{results[0]['lease']}").json()["keys"] == [{"key": "a"}]
    compare = {"compare": [{"key": "b", "target": "lease", "operator": "=", "value": lease}]}
    assert served.request("POST", "/v1/txn", json.dumps(compare).encode(), JSON).json()["succeeded"]


def test_retried_counter_increment_returns_the_original_result(served: Any) -> None:
    """This works even if the store keeps no results, as long as its history goes back far enough."""
    settings = b'{"dedupe_outcome_bytes": 0}'
    assert served.management.request("PUT", "/v1/settings", settings, JSON).status == 204
    add = ("POST", "/v1/counters/n?add=5", b"", {"Idempotency-Key": "once"})
    assert served.request(*add).body == b"5\n"
    served.request("POST", "/v1/counters/n")
    again = served.request(*add)
    assert (again.status, again.body, again.headers["raftkv-replayed"]) == (200, b"5\n", "true")
    served.call(lambda: served.store.compact(served.store.revision))
    served.request(*add).assert_problem(504, "outcome_forgotten", "unknown")
    assert served.get("/v1/kv/n").body == b"6"


def test_counter_is_readable_and_writable_as_an_ordinary_key(served: Any) -> None:
    """Adding to a value that is no integer, or beyond 64 bits, is refused and leaves the value unchanged."""
    assert served.request("POST", "/v1/counters/n").body == b"1\n"
    assert served.request("POST", "/v1/counters/n?add=%2B41").body == b"42\n"
    assert served.request("POST", "/v1/counters/n?add=-43").body == b"-1\n"
    assert served.get("/v1/kv/n").body == b"-1"
    served.request("PUT", "/v1/kv/n", b"9223372036854775807")
    served.request("POST", "/v1/counters/n").assert_problem(409, "not_a_number")
    served.request("PUT", "/v1/kv/n", b"1.5")
    served.request("POST", "/v1/counters/n").assert_problem(409, "not_a_number")
    assert served.get("/v1/kv/n").body == b"1.5"


@pytest.mark.parametrize(
    ("method", "path", "code"),
    [
        ("POST", "/v1/leases", "bad_parameter"),
        ("POST", "/v1/leases?ttl_s=0", "bad_parameter"),
        ("POST", "/v1/leases?ttl_s=1e99", "bad_parameter"),
        ("GET", "/v1/leases/xyz", "bad_lease"),
        ("POST", "/v1/leases/0", "bad_lease"),
        ("DELETE", "/v1/leases/ffffffffffffffff", "bad_lease"),
        ("PUT", "/v1/kv/a?lease=", "bad_lease"),
        ("PUT", "/v1/kv/a?lease=1&ttl_s=1", "bad_parameter"),
        ("POST", "/v1/counters/n?add=1.5", "bad_parameter"),
        ("POST", "/v1/counters/n?add=99999999999999999999", "bad_parameter"),
    ],
)
def test_invalid_lease_or_counter_request_proposes_nothing(served: Any, method: str, path: str, code: str) -> None:
    """Invalid requests propose nothing."""
    served.request(method, path, b"").assert_problem(400, code)
    assert served.store.commands == []
