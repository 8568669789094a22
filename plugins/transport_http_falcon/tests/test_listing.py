"""`/v1/kv`: ranges, page by page, and removing them."""

from __future__ import annotations

import base64
from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from plugins.transport_http_falcon.tests.bad_requests import BAD_RANGES
from raftkv_core import commands
from raftkv_server.frontend import paging


def keys(document: dict[str, Any]) -> list[str]:
    return [row["key"] for row in document["rows"]]


def fill(served: Any) -> Any:
    """Store keys a1, a2, a3, b1, b2 with their names as values, at revisions 1 to 5."""
    served.call(lambda: served.store.set_up(a1=b"a1", a2=b"a2", a3=b"a3", b1=b"b1", b2=b"b2"))
    return served


@pytest.fixture
def filled(served: Any) -> Any:
    return fill(served)


@pytest.fixture(scope="module")
def read_only(shared: Any) -> Any:
    return fill(shared)


def test_list_returns_sorted_rows_with_values_and_revisions(filled: Any) -> None:
    """Rows are sorted by key, with values and revisions. The page has its own revision."""
    answer = filled.get("/v1/kv")
    document = answer.json()
    assert answer.headers["content-type"] == "application/json"
    assert (answer.headers["raftkv-revision"], answer.headers["raftkv-level"]) == ("5", "linearizable")
    assert (document["revision"], document["more"]) == (5, False)
    assert keys(document) == ["a1", "a2", "a3", "b1", "b2"]
    assert document["rows"][1] == {"key": "a2", "value": "a2", "create_revision": 2, "mod_revision": 2, "version": 1}
    assert "next" not in document


@pytest.mark.parametrize("query", ["", "?limit=1000"])
def test_low_page_rows_max_shortens_pages_instead_of_refusing_the_limit(
    serve: Callable[..., Any], query: str
) -> None:
    """Released clients request 1,000 rows, whatever the server's setting, and follow `next`."""
    served = fill(serve(page_rows_max=3))
    first = served.get(f"/v1/kv{query}").json()
    assert (keys(first), first["more"]) == (["a1", "a2", "a3"], True)
    assert keys(served.get(first["next"]).json()) == ["b1", "b2"]
    served.get("/v1/kv?limit=1001").assert_problem(400, "bad_parameter")


def test_low_page_rows_max_shortens_the_parts_of_a_range_delete(serve: Callable[..., Any]) -> None:
    """The error for a delete that is too large advises limit=1000, so that limit is accepted."""
    served = fill(serve(page_rows_max=3))
    part = served.request("DELETE", "/v1/kv?all=true&limit=1000").json()
    assert (part["deleted"], part["more"]) == (3, True)


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("prefix=a", ["a1", "a2", "a3"]),
        ("prefix=", ["a1", "a2", "a3", "b1", "b2"]),
        ("prefix=c", []),
        ("prefix=%FF", []),
        ("start=a2", ["a2", "a3", "b1", "b2"]),
        ("end=a3", ["a1", "a2"]),
        ("start=a2&end=b1", ["a2", "a3"]),
        ("prefix=a&reverse", ["a3", "a2", "a1"]),
        ("prefix=a&after=a1", ["a2", "a3"]),
        ("prefix=a&after=a2&reverse=true", ["a1"]),
        ("after=b2", []),
        ("prefix=a&after=b1", []),
        ("prefix=b&after=a1", ["b1", "b2"]),
        ("prefix=b&after=a1&reverse", []),
        ("after=" + "%FF" * 4_096, []),
        ("after=" + "%FF" * 4_096 + "&reverse", ["b2", "b1", "a3", "a2", "a1"]),
        ("limit=2", ["a1", "a2"]),
        ("revision=2", ["a1", "a2"]),
    ],
)
def test_range_parameters_select_keys_in_both_directions(read_only: Any, query: str, expected: list[str]) -> None:
    """A range has a prefix, or a start (inclusive) and end (exclusive), and may continue after a key, in both
    directions."""
    assert keys(read_only.get(f"/v1/kv?{query}").json()) == expected


def test_all_pages_share_one_revision(filled: Any) -> None:
    """`next` leads through all pages, and later writes do not affect them."""
    document = filled.get("/v1/kv?limit=2&prefix=").json()
    seen = keys(document)
    filled.request("PUT", "/v1/kv/a9", b"new")
    filled.request("DELETE", "/v1/kv/b2")
    while "next" in document:
        assert document["more"]
        assert document["after"] == seen[-1]
        answer = filled.get(document["next"])
        assert (answer.status, answer.json()["revision"]) == (200, 5)
        document = answer.json()
        seen += keys(document)
    assert seen == ["a1", "a2", "a3", "b1", "b2"]
    assert not document["more"]


def test_next_link_keeps_reverse_order(filled: Any) -> None:
    """`next` keeps the parameter `reverse`."""
    document = filled.get("/v1/kv?limit=2&reverse&keys_only=true").json()
    seen = keys(document)
    while "next" in document:
        document = filled.get(document["next"]).json()
        seen += keys(document)
        assert all("value" not in row for row in document["rows"])
    assert seen == ["b2", "b1", "a3", "a2", "a1"]


def test_next_link_keeps_the_consistency_level(filled: Any) -> None:
    """`next` keeps the level and its bound, and waits on a node that lacks the revision."""
    document = filled.get("/v1/kv?limit=2&level=stale&max_lag_ms=60000").json()
    seen = keys(document)
    while "next" in document:
        assert {"level=stale", "max_lag_ms=60000", "min_revision=5", "revision=5"} <= {*document["next"].split("&")}
        document = filled.get(document["next"]).json()
        seen += keys(document)
    assert seen == ["a1", "a2", "a3", "b1", "b2"]


def test_next_link_works_after_a_binary_key(served: Any) -> None:
    """Keys that are not text are base64 in JSON, and `next` works after them."""
    for byte in range(250, 256):
        served.request("PUT", f"/v1/kv/%{byte:02x}%26%2B", bytes([byte]))
    document = served.get("/v1/kv?limit=1").json()
    seen = [document["rows"][0]]
    while "next" in document:
        document = served.get(document["next"]).json()
        seen += document["rows"]
    assert [base64.b64decode(row["key_base64"]) for row in seen] == [bytes([b]) + b"&+" for b in range(250, 256)]
    assert [base64.b64decode(row["value_base64"]) for row in seen] == [bytes([b]) for b in range(250, 256)]
    assert all("key" not in row and "value" not in row for row in seen)


def test_valid_utf_8_is_returned_as_text(served: Any) -> None:
    """All valid UTF-8 is shown as text."""
    served.request("PUT", "/v1/kv/%C3%A4%00", "ü\u2028\x00".encode())
    assert served.get("/v1/kv").json()["rows"][0]["key"] == "ä\x00"
    assert served.get("/v1/kv").json()["rows"][0]["value"] == "ü\u2028\x00"


def test_msgpack_response_has_raw_bytes(served: Any) -> None:
    """With Accept, a client gets msgpack, which needs no base64."""
    served.request("PUT", "/v1/kv/%FF", b"\xfe", {"Content-Type": "image/png"})
    answer = served.get("/v1/kv", Accept="application/msgpack")
    assert answer.headers["content-type"] == "application/msgpack"
    row = msgspec.msgpack.decode(answer.body)["rows"][0]
    assert (row["key"], row["value"], row["content_type"]) == (b"\xff", b"\xfe", "image/png")


@pytest.mark.parametrize(
    ("accept", "expected"),
    [
        ("*/*", "application/json"),
        ("text/html,application/xhtml+xml,*/*;q=0.8", "application/json"),
        ("application/x-msgpack", "application/msgpack"),
        ("application/msgpack;q=1, */*", "application/msgpack"),
        ("application/json, application/msgpack", "application/json"),
        ("application/json;q=0.5, application/x-msgpack", "application/msgpack"),
        ("application/msgpack; Q=0.1, */*", "application/json"),
        ("application/json;q=0, */*", "application/msgpack"),
        ("application/msgpack;q=0.5, application/json;q=0.5", "application/msgpack"),
        ("application/msgpack;q=high", "application/msgpack"),
        ("text/html, image/gif, *; q=.2, */*; q=.2", "application/json"),
        ("text/html;q=0.9", "application/json"),
    ],
)
def test_accept_header_selects_the_preferred_format(served: Any, accept: str, expected: str) -> None:
    """The format with the highest weight is used, or else the first that is listed, and JSON by default."""
    assert served.get("/v1/kv", Accept=accept).headers["content-type"] == expected


@pytest.mark.parametrize("accept", ["image/png", "application/msgpack;q=0", "*/*;q=0"])
def test_unsupported_accept_header_gets_406(served: Any, accept: str) -> None:
    """A header that allows neither format is answered 406."""
    served.get("/v1/kv", Accept=accept).assert_problem(406, "not_acceptable")


@pytest.mark.parametrize(
    ("accept", "expected"),
    [
        (
            "application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.3",
            "application/openmetrics",
        ),
        ("application/openmetrics-text;version=1.0.0;q=0.5,text/plain", "text/plain"),
        ("application/openmetrics-text;version=1.0.0;q=0", "text/plain"),
    ],
)
def test_metrics_follow_the_weights_in_accept(served: Any, accept: str, expected: str) -> None:
    """OpenMetrics is not used if the header prefers plain text."""
    assert served.get("/metrics", Accept=accept).headers["content-type"].startswith(expected)


def test_deeply_nested_msgpack_gets_an_error_with_its_cause(served: Any) -> None:
    """The library's own error has no message."""
    response = served.request("POST", "/v1/txn", b"\x91" * 5_000, {"Content-Type": "application/msgpack"})
    response.assert_problem(400, "malformed_body")
    assert b"nested too deeply" in response.body


def test_count_parameter_counts_all_remaining_keys_regardless_of_the_limit(filled: Any) -> None:
    """`count` covers the whole range, or the part after `after`. With limit=0, the answer has only the count."""
    document = filled.get("/v1/kv?prefix=a&limit=1&count").json()
    assert (document["count"], keys(document), document["more"]) == (3, ["a1"], True)
    document = filled.get("/v1/kv?prefix=a&limit=0&count=true").json()
    assert (document["count"], document["rows"], document["more"]) == (3, [], True)
    assert "next" not in document
    for after, left in (("a1", 2), ("b", 0)):
        assert filled.get(f"/v1/kv?prefix=a&after={after}&count").json()["count"] == left


def test_large_values_reduce_the_rows_per_page(serve: Callable[..., Any]) -> None:
    """A page ends at `page_bytes_max`, has one revision, and never needs much more memory."""
    served = serve(page_bytes_max=1 << 20)
    for number in range(60):
        served.request("PUT", f"/v1/kv/k{number:02}", b"v" * 100_000)
    document = served.get("/v1/kv").json()
    assert len(document["rows"]) == 11, "the row that reaches the limit is the last"
    assert document["more"]
    seen = keys(document)
    while "next" in document:
        document = served.get(document["next"]).json()
        seen += keys(document)
    assert seen == [f"k{number:02}" for number in range(60)]
    assert {options["bytes_max"] for what, options in served.store.asked if what == "range"} == {1 << 20}


def test_large_page_is_read_in_chunks(serve: Callable[..., Any], monkeypatch: pytest.MonkeyPatch) -> None:
    """Large values after many small ones are not all read at once. Only the first piece asks the cluster."""
    monkeypatch.setattr(paging, "PIECE_BYTES", 400_000)
    served = serve(page_bytes_max=1 << 20)
    for number in range(200):
        served.request("PUT", f"/v1/kv/k{number:03}", b"v" * (1 if number < 100 else 100_000))
    served.store.asked.clear()
    assert len(served.get("/v1/kv?limit=1000").json()["rows"]) == 111
    pieces = [options for what, options in served.store.asked if what == "range"]
    assert [options["start"] for options in pieces] == [b"", b"k103\0", b"k107\0"]
    assert [options["level"] for options in pieces] == ["linearizable", "stale", "stale"]
    assert {options["revision"] for options in pieces[1:]} == {200}


def test_small_rows_read_in_several_chunks_form_one_page(
    serve: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The page has as many rows as `limit` allows, and the count of the whole range."""
    monkeypatch.setattr(paging, "PIECE_BYTES", 1_000)
    served = serve()
    served.call(lambda: served.store.set_up(**{f"k{number:04}": b"v" for number in range(700)}))
    document = served.get("/v1/kv?limit=600&count").json()
    assert keys(document) == [f"k{number:04}" for number in range(600)]
    assert (document["count"], document["more"]) == (700, True)


def test_compaction_during_a_list_returns_410_only_if_a_revision_was_requested(
    serve: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node low on space compacts all history. A client that wanted the newest page gets a newer one. Only a client
    that asked for a revision gets an error."""
    monkeypatch.setattr(paging, "PIECE_BYTES", 200)
    served = serve()
    store = served.store
    served.call(lambda: store.set_up(**{f"k{number:03}": b"v" for number in range(100)}))
    read = store.range
    starts: list[bytes] = []

    async def compacting(start: bytes, *arguments: Any, **options: Any) -> Any:
        starts.append(start)
        if len(starts) == 2:
            outcome = await store.propose(commands.put(b"k050", b"new"))
            await store.propose(commands.compact(outcome.revision))
        return await read(start, *arguments, **options)

    monkeypatch.setattr(store, "range", compacting)
    document = served.get("/v1/kv?limit=1000").json()
    assert (document["revision"], len(document["rows"]), document["more"]) == (101, 100, False)
    assert document["rows"][50]["value"] == "new"
    assert starts.count(b"") == 2, "the page was begun again"

    starts.clear()
    served.get("/v1/kv?limit=1000&revision=101").assert_problem(410, "compacted")
    assert starts.count(b"") == 1


@pytest.mark.parametrize(("query", "code"), BAD_RANGES)
def test_invalid_range_gets_a_specific_error_code(read_only: Any, query: str, code: str) -> None:
    """Each error has its own code, and nothing is read."""
    read_only.get(f"/v1/kv?{query}").assert_problem(400, code)


class TestDelete:
    """Removing a range is one command."""

    def test_range_is_deleted_in_one_revision(self, filled: Any) -> None:
        """All keys are removed in one revision, and the answer counts them."""
        answer = filled.request("DELETE", "/v1/kv?prefix=a")
        assert (answer.status, answer.json()) == (200, {"revision": 6, "deleted": 3})
        assert keys(filled.get("/v1/kv").json()) == ["b1", "b2"]
        assert filled.request("DELETE", "/v1/kv?start=b2").json()["deleted"] == 1

    @pytest.mark.parametrize(
        ("field", "status", "code"),
        [
            ({"Accept": "image/png"}, 406, "not_acceptable"),
            ({"If-Match": '"7"'}, 400, "bad_precondition"),
            ({"If-None-Match": "*"}, 400, "bad_precondition"),
        ],
    )
    def test_refused_range_delete_removes_nothing(
        self, filled: Any, field: dict[str, str], status: int, code: str
    ) -> None:
        """This covers unsupported formats, and conditions, which only apply to single keys."""
        answer = filled.request("DELETE", "/v1/kv?prefix=a", headers=field)
        answer.assert_problem(status, code, "not_applied")
        assert len(keys(filled.get("/v1/kv").json())) == 5

    def test_deleting_all_keys_requires_confirmation(self, filled: Any) -> None:
        """An empty variable in a script must not remove all keys."""
        for query in ("", "?prefix=", "?start=&end="):
            filled.request("DELETE", f"/v1/kv{query}").assert_problem(400, "whole_store")
        assert filled.request("DELETE", "/v1/kv?all=true").json()["deleted"] == 5

    def test_range_delete_of_too_many_keys_gets_413(self, serve: Callable[..., Any]) -> None:
        """A command affects up to 1,024 keys. With more, nothing is removed."""
        served = serve()
        served.call(lambda: served.store.set_up(**{f"k{number:04}": b"v" for number in range(1_030)}))
        problem = served.request("DELETE", "/v1/kv?prefix=k").assert_problem(413, "too_large")
        assert "with limit=1000" in problem["detail"]
        assert served.get("/v1/kv?limit=0&count").json()["count"] == 1_030

    def test_delete_with_a_limit_removes_keys_in_batches(self, serve: Callable[..., Any]) -> None:
        """`limit` removes the first keys and tells whether there are more. Large values make the parts smaller."""
        served = serve(page_bytes_max=1 << 20)
        served.call(lambda: served.store.set_up(**{f"k{number:04}": b"v" for number in range(1_030)}, other=b"x"))
        assert served.request("DELETE", "/v1/kv?prefix=k&limit=1000").json() == {
            "revision": 1_032,
            "deleted": 1_000,
            "more": True,
        }
        assert served.get("/v1/kv?limit=1").json()["rows"][0]["key"] == "k1000"
        assert served.request("DELETE", "/v1/kv?prefix=k&limit=1000").json()["more"] is False
        answer = served.request("DELETE", "/v1/kv?prefix=k&limit=1000")
        assert (answer.json(), answer.headers["raftkv-revision"]) == (
            {"revision": 1_033, "deleted": 0, "more": False},
            "1033",
        )
        served.call(lambda: served.store.set_up(**{f"large{number:02}": b"v" * 100_000 for number in range(20)}))
        part = served.request("DELETE", "/v1/kv?all=true&limit=1000").json()
        assert (part["deleted"], part["more"]) == (11, True)

    @pytest.mark.parametrize("query", ["prefix=a&limit=0", "prefix=a&limit=1001", "limit=10"])
    def test_batched_delete_refuses_invalid_limits_and_idempotency_keys(self, filled: Any, query: str) -> None:
        """Invalid limits are refused, and so are idempotency keys, because a retry would remove the next part."""
        assert filled.request("DELETE", f"/v1/kv?{query}").status == 400
        headers = {"Idempotency-Key": "once"}
        filled.request("DELETE", "/v1/kv?prefix=a&limit=1", None, headers).assert_problem(400, "bad_parameter")
        assert filled.store.revision == 5

    def test_retried_range_delete_returns_the_same_response(self, filled: Any) -> None:
        """With an idempotency key, a retry gets the same answer."""
        headers = {"Idempotency-Key": "once"}
        first = filled.request("DELETE", "/v1/kv?prefix=a", None, headers).json()
        assert filled.request("DELETE", "/v1/kv?prefix=a", None, headers).json() == {**first, "replayed": True}
