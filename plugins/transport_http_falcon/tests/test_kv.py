"""`/v1/kv/{key}`: values as they are, keys as bytes, conditions that hold or fail."""

from __future__ import annotations

import gc
from typing import Any
from unittest import mock

import pytest
from raftkv_transport_http_falcon.connections.exchange import Exchange
from raftkv_transport_http_falcon.serving.routes import ROUTES

from plugins.transport_http_falcon.tests.bad_requests import BAD_READS
from raftkv_core import commands
from raftkv_core.commands import Outcome
from raftkv_core.errors import Overloaded
from raftkv_testing.waiting import wait_for


def test_value_survives_a_round_trip(served: Any) -> None:
    """A GET returns the same bytes, with the revision in ETag and header, and the read level."""
    answer = served.request("PUT", "/v1/kv/a", b"\x00\xffvalue\r\n")
    assert (answer.status, answer.body) == (204, b"")
    assert (answer.headers["etag"], answer.headers["raftkv-revision"]) == ('"1"', "1")
    answer = served.get("/v1/kv/a")
    assert (answer.status, answer.body) == (200, b"\x00\xffvalue\r\n")
    assert answer.headers["etag"] == '"1"'
    assert answer.headers["raftkv-revision"] == "1"
    assert answer.headers["raftkv-level"] == "linearizable"
    assert answer.headers["raftkv-node"] == "node1"


def test_raw_value_response_has_browser_security_headers(served: Any) -> None:
    """A browser neither sniffs, runs nor caches a stored page."""
    served.request("PUT", "/v1/kv/page", b"<script>alert(1)</script>", {"Content-Type": "text/html"})
    headers = served.get("/v1/kv/page").headers
    assert headers["x-content-type-options"] == "nosniff"
    assert "sandbox" in headers["content-security-policy"]
    assert headers["cache-control"] == "no-store"


@pytest.mark.parametrize(
    ("path", "key"),
    [
        ("a%2Fb", b"a/b"),
        ("a/b", b"a/b"),
        ("a//b", b"a//b"),
        ("/a", b"/a"),
        ("..", b".."),
        ("../../etc", b"../../etc"),
        ("./a", b"./a"),
        ("a/", b"a/"),
        ("a+b", b"a+b"),
        ("a%2Bb", b"a+b"),
        ("a%20b", b"a b"),
        ("%00", b"\x00"),
        ("%2525", b"%25"),
        ("a%3Fb", b"a?b"),
        ("a;b&c=d", b"a;b&c=d"),
        ("v1/kv/x", b"v1/kv/x"),
        ("%2e%2E", b".."),
    ],
)
def test_keys_in_the_url_path_are_not_normalised(served: Any, path: str, key: bytes) -> None:
    """Slashes, dots and plus signs are ordinary bytes, and percent-encoding is decoded once."""
    assert served.request("PUT", f"/v1/kv/{path}", b"x").status == 204
    assert served.store.commands[-1] == commands.put(key, b"x")
    assert served.get(f"/v1/kv/{path}").body == b"x"


def test_key_length_is_limited(served: Any) -> None:
    """Keys have 1 to 4,096 bytes after decoding. A stray % is refused."""
    for method in ("GET", "PUT", "DELETE"):
        served.request(method, "/v1/kv/", b"x").assert_problem(400, "empty_key")
        served.request(method, "/v1/kv/" + "k" * 4_097, b"x").assert_problem(400, "key_too_long")
        served.request(method, "/v1/kv/50%", b"x").assert_problem(400, "bad_percent_encoding")
        served.request(method, "/v1/kv/%zz", b"x").assert_problem(400, "bad_percent_encoding")
    assert served.request("PUT", "/v1/kv/" + "%FF" * 4_096, b"x").status == 204
    assert served.get("/v1/kv/" + "%FF" * 4_096).body == b"x"


def test_value_size_is_limited(served: Any) -> None:
    """1 MiB is stored, one more byte is refused with 413, and values may be empty."""
    assert served.request("PUT", "/v1/kv/a", b"v" * (1 << 20)).status == 204
    assert len(served.get("/v1/kv/a").body) == 1 << 20
    served.request("PUT", "/v1/kv/a", b"v" * ((3 << 19) + 1)).assert_problem(413, "value_too_large")
    assert served.request("PUT", "/v1/kv/empty", b"").status == 204
    answer = served.get("/v1/kv/empty")
    assert (answer.status, answer.body, answer.headers["content-length"]) == (200, b"", "0")


def test_missing_key_returns_404_with_a_revision(served: Any) -> None:
    """The 404 has the revision at which the key was missing."""
    served.request("PUT", "/v1/kv/a", b"x")
    answer = served.get("/v1/kv/b")
    answer.assert_problem(404, "key_not_found")
    assert (answer.headers["raftkv-revision"], answer.headers["raftkv-level"]) == ("1", "linearizable")


def test_head_request_returns_the_headers_of_get_without_a_body(served: Any) -> None:
    """HEAD has the headers of GET, including the length, and no body."""
    served.request("PUT", "/v1/kv/a", b"12345")
    answer = served.request("HEAD", "/v1/kv/a")
    assert (answer.status, answer.body, answer.headers["content-length"]) == (200, b"", "5")
    assert answer.headers["etag"] == '"1"'
    assert served.request("HEAD", "/v1/kv/b").status == 404


def test_delete_reports_whether_the_key_existed(served: Any) -> None:
    """Deleting a missing key is not an error, but a header tells the difference."""
    served.request("PUT", "/v1/kv/a", b"x")
    answer = served.request("DELETE", "/v1/kv/a")
    assert (answer.status, answer.headers["raftkv-deleted"], answer.headers["raftkv-revision"]) == (204, "1", "2")
    answer = served.request("DELETE", "/v1/kv/a")
    assert (answer.status, answer.headers["raftkv-deleted"], answer.headers["raftkv-revision"]) == (204, "0", "2")
    assert served.get("/v1/kv/a").status == 404


class TestConditions:
    """ETags: compare-and-set without a lost update, and reads that cost nothing when nothing changed."""

    def test_if_match_accepts_only_the_current_etag(self, served: Any) -> None:
        """PUT and DELETE work with the current ETag. With an older one, they answer 412 and change nothing."""
        served.request("PUT", "/v1/kv/a", b"1")
        assert served.request("PUT", "/v1/kv/a", b"2", {"If-Match": '"1"'}).headers["etag"] == '"2"'
        served.request("PUT", "/v1/kv/a", b"3", {"If-Match": '"1"'}).assert_problem(412, "precondition_failed")
        served.request("DELETE", "/v1/kv/a", None, {"If-Match": '"1"'}).assert_problem(412, "precondition_failed")
        assert served.get("/v1/kv/a").body == b"2"
        answer = served.request("DELETE", "/v1/kv/a", None, {"If-Match": '"2"'})
        assert (answer.status, answer.headers["raftkv-deleted"]) == (204, "1")

    @pytest.mark.parametrize(
        "tag", ['"0"', '"01"', '"x"', "1", 'W/"1"', '"-1"', '"' + "9" * 30 + '"', '"9223372036854775808"']
    )
    def test_if_match_with_an_impossible_etag_gets_412(self, served: Any, tag: str) -> None:
        """This includes "0", the revision of a missing key, which therefore cannot create one."""
        served.request("PUT", "/v1/kv/a", b"1")
        for key in ("a", "missing"):
            answer = served.request("PUT", f"/v1/kv/{key}", b"2", {"If-Match": tag})
            answer.assert_problem(412, "precondition_failed")
        assert served.get("/v1/kv/a").body == b"1"
        assert served.get("/v1/kv/missing").status == 404

    def test_if_match_star_requires_an_existing_key(self, served: Any) -> None:
        """`If-Match: *` changes existing keys and never creates one."""
        served.request("PUT", "/v1/kv/a", b"1", {"If-Match": "*"}).assert_problem(412, "precondition_failed")
        served.request("PUT", "/v1/kv/a", b"1")
        assert served.request("PUT", "/v1/kv/a", b"2", {"If-Match": "*"}).status == 204

    def test_put_with_if_none_match_star_gets_412_if_the_key_exists(self, served: Any) -> None:
        """`If-None-Match: *` creates keys and never replaces one."""
        assert served.request("PUT", "/v1/kv/a", b"1", {"If-None-Match": "*"}).status == 204
        served.request("PUT", "/v1/kv/a", b"2", {"If-None-Match": "*"}).assert_problem(412, "precondition_failed")
        assert served.get("/v1/kv/a").body == b"1"

    def test_put_with_if_none_match_gets_412_if_the_etag_is_current(self, served: Any) -> None:
        """A PUT can exclude a certain revision."""
        served.request("PUT", "/v1/kv/a", b"1")
        served.request("PUT", "/v1/kv/a", b"2", {"If-None-Match": '"1"'}).assert_problem(412, "precondition_failed")
        assert served.request("PUT", "/v1/kv/a", b"2", {"If-None-Match": '"9"'}).status == 204

    @pytest.mark.parametrize(
        ("headers", "detail", "etag"),
        [
            ({"If-None-Match": "*"}, "the key exists", '"2"'),
            ({"If-None-Match": '"2"'}, "the key is still at revision 2", '"2"'),
            ({"If-Match": '"1"'}, "the key is at revision 2, not at the requested one", '"2"'),
            ({"If-Match": '"mine"'}, "the key is at revision 2, not at the requested one", '"2"'),
        ],
    )
    def test_failed_precondition_reports_the_current_revision(
        self, served: Any, headers: Any, detail: str, etag: str
    ) -> None:
        """The message and the ETag have the current revision. For a missing key, there is no ETag."""
        served.call(lambda: served.store.set_up(other=b"1", a=b"1"))
        for method in ("PUT", "DELETE"):
            answer = served.request(method, "/v1/kv/a", b"2" if method == "PUT" else None, headers)
            assert answer.assert_problem(412, "precondition_failed")["detail"] == detail
            assert answer.headers["etag"] == etag
        answer = served.request("PUT", "/v1/kv/none", b"2", {"If-Match": '"1"'})
        assert answer.assert_problem(412, "precondition_failed")["detail"] == "the key does not exist"
        assert "etag" not in answer.headers

    def test_retry_of_a_failed_conditional_put_returns_the_current_etag(self, served: Any) -> None:
        """Storage may show the first attempt's revision and still lack writes that were acknowledged since."""
        headers = {"If-Match": '"99"', "Idempotency-Key": "once"}
        served.request("PUT", "/v1/kv/a", b"1")
        assert served.request("PUT", "/v1/kv/a", b"x", headers).headers["etag"] == '"1"'
        served.request("PUT", "/v1/kv/a", b"2")
        assert served.request("PUT", "/v1/kv/a", b"x", headers).headers["etag"] == '"2"'
        levels = [options["level"] for what, options in served.store.asked if what == "get"]
        assert levels[-2:] == ["stale", "linearizable"]

    def test_get_with_a_stale_if_match_returns_412(self, served: Any) -> None:
        """GET with If-Match answers 412 after the key was changed, with its current ETag."""
        served.call(lambda: served.store.set_up(other=b"1", a=b"1"))
        for tags in ('"2"', "*", '"1", "2"'):
            assert served.get("/v1/kv/a", If_Match=tags).body == b"1"
        for tags in ('"1"', 'W/"2"', '"1", "3"'):
            answer = served.get("/v1/kv/a", If_Match=tags)
            answer.assert_problem(412, "precondition_failed")
            assert answer.headers["etag"] == '"2"'
        served.get("/v1/kv/none", If_Match="*").assert_problem(404, "key_not_found")

    @pytest.mark.parametrize("header", ["If-Match", "If-None-Match"])
    @pytest.mark.parametrize("value", ['"1", "2"', ""])
    def test_unsupported_condition_is_refused(self, served: Any, header: str, value: str) -> None:
        """A list of tags, or an empty one, must not lead to an unconditional write."""
        served.request("PUT", "/v1/kv/a", b"1", {header: value}).assert_problem(400, "bad_precondition")
        served.request("DELETE", "/v1/kv/a", None, {header: value}).assert_problem(400, "bad_precondition")

    @pytest.mark.parametrize("value", ['"1"', 'W/"1"', '"7", "1"', "*"])
    def test_get_with_a_current_if_none_match_returns_304(self, served: Any, value: str) -> None:
        """The answer is 304 without the value if the client has the current one."""
        served.request("PUT", "/v1/kv/a", b"1")
        answer = served.get("/v1/kv/a", If_None_Match=value)
        assert (answer.status, answer.body, answer.headers["etag"]) == (304, b"", '"1"')
        served.request("PUT", "/v1/kv/a", b"2")
        if value != "*":
            assert served.get("/v1/kv/a", If_None_Match=value).body == b"2"


def test_content_type_is_returned(served: Any) -> None:
    """GET returns the content type of the PUT. Defaults of tools are not stored."""
    served.request("PUT", "/v1/kv/a", b"{}", {"Content-Type": "application/json; charset=utf-8"})
    assert served.get("/v1/kv/a").headers["content-type"] == "application/json; charset=utf-8"
    for unsaid in ("application/x-www-form-urlencoded", "application/octet-stream"):
        served.request("PUT", "/v1/kv/b", b"x", {"Content-Type": unsaid})
        assert served.get("/v1/kv/b").headers["content-type"] == "application/octet-stream"
        assert served.store.commands[-1] == commands.put(b"b", b"x")
    for bad in ("text/\xe4", "t" * 300):
        served.request("PUT", "/v1/kv/c", b"x", {"Content-Type": bad}).assert_problem(400, "bad_content_type")


def test_stored_content_type_with_a_line_break_cannot_inject_a_header(served: Any) -> None:
    """Other transports may store any text as content type. An invalid one is not sent."""
    evil = {"content_type": "text/plain\r\nSet-Cookie: a=b"}
    served.call(lambda: served.store.apply(commands.put(b"a", b"x", attributes=evil)))
    answer = served.get("/v1/kv/a")
    assert answer.headers["content-type"] == "application/octet-stream"
    assert "set-cookie" not in answer.headers


def test_compressed_bodies_are_refused(served: Any) -> None:
    """Nothing is decompressed, so a small body cannot become huge."""
    answer = served.request("PUT", "/v1/kv/a", b"x", {"Content-Encoding": "gzip"})
    answer.assert_problem(415, "content_encoding")
    assert served.request("PUT", "/v1/kv/a", b"x", {"Content-Encoding": "identity"}).status == 204


def test_retry_replays_the_response_only_for_the_latest_sequence_number(served: Any) -> None:
    """The response is replayed only until the next write."""

    def add(turn: int) -> Any:
        return served.request("POST", "/v1/counters/n", b"", {"Idempotency-Key": f"c;turn={turn}"})

    assert (add(1).body, add(1).body, add(2).body) == (b"1\n", b"1\n", b"2\n")
    problem = add(1).assert_problem(409, "turn_passed", "unknown", "remembered_s")
    assert problem["remembered_s"] == 600


def test_a_retry_with_an_idempotency_key_applies_once(served: Any) -> None:
    """The retry gets the first answer, marked as replayed. Another request with the same key is refused with 422."""
    headers = {"Idempotency-Key": "k1"}
    first = served.request("PUT", "/v1/kv/a", b"1", headers)
    second = served.request("PUT", "/v1/kv/a", b"1", headers)
    assert "raftkv-replayed" not in first.headers
    assert (second.status, second.headers["raftkv-replayed"], second.headers["etag"]) == (204, "true", '"1"')
    served.request("PUT", "/v1/kv/a", b"2", headers).assert_problem(422, "idempotency_mismatch")
    headers = {"Idempotency-Key": "k2", "If-Match": '"1"'}
    assert served.request("PUT", "/v1/kv/a", b"2", headers).status == 204
    assert served.request("PUT", "/v1/kv/a", b"2", headers).headers["raftkv-replayed"] == "true"
    for bad in ("", "k" * 129):
        answer = served.request("PUT", "/v1/kv/a", b"1", {"Idempotency-Key": bad})
        answer.assert_problem(400, "bad_idempotency_key")


def test_retry_without_a_stored_result_reports_an_unknown_outcome(served: Any) -> None:
    """If the result of a conditional write is no longer stored, a retry reports an unknown outcome."""
    served.store.outcome = Outcome(0, 7, None, replayed=True)
    answer = served.request("PUT", "/v1/kv/a", b"1", {"If-Match": '"1"', "Idempotency-Key": "k"})
    answer.assert_problem(504, "outcome_forgotten", "unknown")


def test_read_options_reach_the_store(served: Any) -> None:
    """Level, revision, minimum revision and timeout are passed on, and the answer has the level."""
    served.request("PUT", "/v1/kv/a", b"1")
    served.request("PUT", "/v1/kv/a", b"2")
    answer = served.get("/v1/kv/a?level=stale&revision=1&min_revision=2&timeout_s=1.5")
    assert (answer.body, answer.headers["raftkv-level"], answer.headers["etag"]) == (b"1", "stale", '"1"')
    expected = {"level": "stale", "revision": 1, "min_revision": 2, "timeout_s": 1.5}
    assert served.store.asked[-1] == ("get", expected)
    served.request("PUT", "/v1/kv/a?timeout_s=2", b"1")
    assert served.store.asked[-1] == ("propose", {"timeout_s": 2.0})


@pytest.mark.parametrize(("query", "code"), BAD_READS)
def test_invalid_read_options_are_refused(served: Any, query: str, code: str) -> None:
    """A misspelt option is refused, not ignored."""
    served.get(f"/v1/kv/a?{query}").assert_problem(400, code)


def test_compacted_revision_returns_410(served: Any) -> None:
    """A revision that is no longer kept is answered 410."""
    for value in (b"1", b"2", b"3"):
        served.request("PUT", "/v1/kv/a", value)
    served.call(lambda: served.store.compact(2))
    served.get("/v1/kv/a?revision=1").assert_problem(410, "compacted")
    assert served.get("/v1/kv/a?revision=2").body == b"2"


def test_partial_upload_is_refused(served: Any) -> None:
    """`curl -C` resumes an interrupted upload with only the rest of the value."""
    served.request("PUT", "/v1/kv/a", b"0123456789")
    rest = served.request("PUT", "/v1/kv/a", b"56789", {"Content-Range": "bytes 5-9/10"})
    rest.assert_problem(400, "partial_body")
    assert served.get("/v1/kv/a").body == b"0123456789"


def test_conditional_headers_are_refused_on_other_write_routes(served: Any) -> None:
    """On both listeners, every write route but /v1/kv/{key} refuses If-Match and If-None-Match with 400."""
    for route in ROUTES:
        endpoint = served if route.listener == "http" else served.management
        path = route.path.replace("{key}", "a").replace("{lease}", "1").replace("{name}", "a")
        for method in route.methods:
            for condition in ("If-Match", "If-None-Match"):
                if route.path != "/v1/kv/{key}" and route.methods[method].changes:
                    refused = endpoint.request(method, path, b"", {condition: "*"})
                    refused.assert_problem(400, "bad_precondition")
    assert served.store.commands == []


def test_unsupported_methods_get_405(served: Any) -> None:
    """The response lists the allowed methods."""
    for method in ("POST", "PATCH", "TRACE", "PROPFIND"):
        answer = served.request(method, "/v1/kv/a", b"")
        answer.assert_problem(405, "method_not_allowed")
        assert {"GET", "PUT", "DELETE"} <= set(answer.headers["allow"].split(", "))
    with served.connect() as connection:
        connection.sendall(b"OPTIONS /v1/kv/a HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n")
        answer = connection.makefile("rb").read().lower()
    assert answer.startswith(b"http/1.1 200")
    assert b"put" in answer.partition(b"allow: ")[2].partition(b"\r\n")[0]
    assert answer.count(b"content-length") == 1


def test_finished_request_leaves_no_reference_cycles(served: Any) -> None:
    """A request's memory is freed at once, because large bodies must not wait for the garbage collector."""

    def left() -> list[Exchange]:
        return [each for each in gc.get_objects() if isinstance(each, Exchange)]

    async def refuse(*_arguments: Any, **_options: Any) -> None:
        kept = Overloaded("as a limit does, which decides before it raises")
        raise kept

    gc.collect()
    before = left()
    gc.disable()
    try:
        served.request("PUT", "/v1/kv/a", b"1")
        served.get("/v1/kv/a")
        served.get("/v1/kv/missing")
        served.get("/v1/kv?limit=1")
        served.request("POST", "/v1/txn", b"{}", {"Content-Type": "application/json"})
        served.get("/nowhere")
        with mock.patch.object(served.store, "propose", refuse):
            assert served.request("PUT", "/v1/kv/a", b"2").status == 429
        wait_for(lambda: left() == before, "the end of every exchange")
    finally:
        gc.enable()


def test_staleness_bound_reaches_the_store(served: Any) -> None:
    """The store gets it in seconds. Other levels refuse it."""
    served.store.put(b"a", b"1")
    assert served.get("/v1/kv/a?level=stale&max_lag_ms=250").status == 200
    assert served.store.asked[-1][1]["max_lag_s"] == 0.25
    assert served.get("/v1/kv?prefix=a&level=stale&max_lag_ms=0").status == 200
    for query in ("max_lag_ms=250", "level=lease&max_lag_ms=250", "level=stale&max_lag_ms=-1"):
        served.get(f"/v1/kv/a?{query}").assert_problem(400, "bad_parameter")


def test_weak_etag_gets_412_with_a_hint_about_compressing_proxies(served: Any) -> None:
    """nginx with `gzip on` weakens ETags."""
    etag = served.request("PUT", "/v1/kv/a", b"1").headers["etag"]
    refused = served.request("PUT", "/v1/kv/a", b"2", {"If-Match": f"W/{etag}"})
    assert "a proxy that compresses" in refused.assert_problem(412, "precondition_failed")["detail"]
