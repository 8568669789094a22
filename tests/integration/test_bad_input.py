"""Requests of broken and hostile clients, sent over real sockets to a real node with gunicorn and LMDB.

Each request gets a clear answer, and afterwards the same processes serve everybody else.
"""

from __future__ import annotations

import gzip
import json
import random
from contextlib import suppress
from typing import Any

import msgpack
import pytest

from plugins.transport_http_falcon.tests import bad_requests as bad
from raftkv_testing.deployment import Deployment
from tests.integration.bad_clients import (
    HOST,
    JSON,
    KEY_BYTES_MAX,
    MSGPACK,
    VALUE_BYTES_MAX,
    assert_problem,
    assert_refused,
    memory,
    raw,
)

# ------------------------------------------------------------------ framing


@pytest.mark.parametrize("request_bytes", bad.MALFORMED)
def test_malformed_requests_get_400(node: Deployment, request_bytes: bytes) -> None:
    """Missing, duplicate, negative or huge lengths, two framings at once, and data that is not HTTP get 400."""
    assert_refused(raw(node, request_bytes), 400, "malformed_request")


@pytest.mark.parametrize(("request_bytes", "status", "code"), bad.NOT_SERVED)
def test_unsupported_requests_get_a_specific_status_and_error_code(
    node: Deployment, request_bytes: bytes, status: int, code: str
) -> None:
    """A well-formed request that cannot be served gets the reason."""
    assert_refused(raw(node, request_bytes), status, code)


def test_a_put_without_a_length_has_an_empty_value(node: Deployment) -> None:
    """As HTTP specifies, the bytes after the head are the next request, and here that one is invalid."""
    received = raw(node, b"PUT /v1/kv/lengthless HTTP/1.1\r\n" + HOST + b"\r\nvalue")
    assert received.startswith(b"HTTP/1.1 204"), received
    assert node.request("GET", "/v1/kv/lengthless").body == b""


def test_no_request_is_smuggled(node: Deployment) -> None:
    """A body that looks like a request is a body."""
    inner = b"PUT /v1/kv/smuggled HTTP/1.1\r\n" + HOST + b"Content-Length: 1\r\n\r\nx"
    put = b"PUT /v1/kv/outer HTTP/1.1\r\n" + HOST + b"Content-Length: %d\r\n\r\n" % len(inner)
    assert raw(node, put + inner).count(b"HTTP/1.1 204") == 1
    both = b"PUT /v1/kv/outer HTTP/1.1\r\n" + HOST + b"Content-Length: 4\r\nTransfer-Encoding: chunked\r\n\r\n"
    assert_refused(raw(node, both + b"0\r\n\r\n" + inner), 400, "malformed_request")
    assert node.request("GET", "/v1/kv/smuggled").status == 404


@pytest.mark.long
def test_compressed_bodies_are_refused(node: Deployment) -> None:
    """A gzip bomb is refused for its encoding, whatever it would expand to. So is a compressed transfer encoding."""
    bomb = gzip.compress(bytes(256 << 20), 1)
    for encoding in ("gzip", "deflate", "br", "zstd", "identity, gzip"):
        answer = node.request("PUT", "/v1/kv/bomb", bomb, {"Content-Encoding": encoding})
        assert_problem(answer, 415, "content_encoding")
        answer = node.request("POST", "/v1/txn", bomb, {**JSON, "Content-Encoding": encoding})
        assert_problem(answer, 415, "content_encoding")
    assert node.request("POST", "/insert-val", bomb, {**MSGPACK, "Content-Encoding": "gzip"}).body == b"error"
    assert node.request("GET", "/v1/kv/bomb").status == 404


# ------------------------------------------------------------------ msgpack and JSON


@pytest.mark.parametrize("body", bad.BAD_INSERTS)
def test_malformed_command_bodies_are_refused(node: Deployment, body: bytes) -> None:
    """Huge lengths, deep nesting, trailing or missing bytes, extension types, numbers and bad fields get `error`."""
    answer = node.request("POST", "/insert-val", body, MSGPACK)
    assert (answer.status, answer.body) == (200, b"error")


@pytest.mark.parametrize(("body", "content_type", "status", "code"), bad.NO_TRANSACTIONS)
def test_malformed_transaction_bodies_are_refused(
    node: Deployment, body: bytes, content_type: str, status: int, code: str
) -> None:
    """The transaction route refuses such bodies too."""
    assert_problem(node.request("POST", "/v1/txn", body, {"Content-Type": content_type}), status, code)


@pytest.mark.parametrize("name", bad.BOMBS)
def test_invalid_msgpack_lengths_and_types_get_400(node: Deployment, name: str) -> None:
    """A length in a msgpack header allocates nothing, and no value is silently converted: 400."""
    before = memory(node)
    wanted = (413, "txn_too_large") if name in bad.TOO_MANY else (400, "malformed_body")
    assert_problem(node.request("POST", "/v1/txn", bad.BOMBS[name], MSGPACK), *wanted)
    answer = node.request("POST", "/insert-val", bad.BOMBS[name], MSGPACK)
    assert (answer.status, answer.body) == (200, b"error")
    assert memory(node) - before < 256 << 20


@pytest.mark.parametrize("name", bad.JSON_BOMBS)
def test_invalid_json_values_are_refused(node: Deployment, name: str) -> None:
    """JSON with such surprises is refused too."""
    wanted = (413, "txn_too_large") if name in bad.TOO_MANY else (400, "malformed_body")
    assert_problem(node.request("POST", "/v1/txn", bad.JSON_BOMBS[name], JSON), *wanted)


# ------------------------------------------------------------------ keys, values, operations


@pytest.mark.parametrize(
    ("key", "code"),
    [
        ("", "empty_key"),
        ("k" * (KEY_BYTES_MAX + 1), "key_too_long"),
        ("%FF" * (KEY_BYTES_MAX + 1), "key_too_long"),
        ("k" * 15_000, "key_too_long"),
        ("%", "bad_percent_encoding"),
        ("%0", "bad_percent_encoding"),
        ("%zz", "bad_percent_encoding"),
        ("%u0041", "bad_percent_encoding"),
    ],
)
def test_invalid_keys_are_refused_by_every_route(node: Deployment, key: str, code: str) -> None:
    """Empty, too long and wrongly encoded keys get the same answer for every kind of request."""
    for method in ("GET", "PUT", "DELETE"):
        assert_problem(node.request(method, f"/v1/kv/{key}", b"x"), 400, code)
    assert node.request("HEAD", f"/v1/kv/{key}").status == 400


@pytest.mark.parametrize(
    "path",
    ["%00", "..", "../..", "%2F", "%252F", "%2e%2e%2f", "%00kv", "%FF", "\\", "a/../../etc/passwd", "meta", "%01"],
)
def test_unusual_keys_are_valid_and_distinct(node: Deployment, path: str) -> None:
    """Keys with NUL, dots, slashes, double encoding, table names or 0xFF are valid and distinct."""
    value = f"of {path}".encode()
    assert node.request("GET", f"/v1/kv/strange/{path}").status == 404
    assert node.request("PUT", f"/v1/kv/strange/{path}", value).status == 204
    assert node.request("GET", f"/v1/kv/strange/{path}").body == value
    assert node.request("GET", f"/v1/kv/strange/{path}x").status == 404
    assert node.request("DELETE", f"/v1/kv/strange/{path}").headers["raftkv-deleted"] == "1"


def test_key_and_value_size_limits_are_exact(node: Deployment) -> None:
    """The longest key and the largest value are accepted, and one byte more is not, even in a key of escapes."""
    for key in ("k" * KEY_BYTES_MAX, "%00" * KEY_BYTES_MAX):
        assert node.request("PUT", f"/v1/kv/{key}", b"v").status == 204
        assert node.request("GET", f"/v1/kv/{key}").body == b"v"
    for size, status in ((VALUE_BYTES_MAX - 1, 204), (VALUE_BYTES_MAX, 204), (VALUE_BYTES_MAX + 1, 413)):
        assert node.request("PUT", "/v1/kv/sized", bytes(size)).status == status
    assert len(node.request("GET", "/v1/kv/sized").body) == VALUE_BYTES_MAX
    assert_problem(node.request("PUT", "/v1/kv/sized", bytes(4 << 20)), 413, "value_too_large")
    assert_refused(
        raw(node, b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Content-Length: 4194305\r\n\r\n"), 413, "value_too_large"
    )


@pytest.mark.parametrize("document", bad.MALFORMED_TRANSACTIONS)
def test_malformed_transactions_get_400(node: Deployment, document: Any) -> None:
    """Wrong fields and types are named, and nothing is carried out."""
    assert_problem(node.request("POST", "/v1/txn", json.dumps(document).encode(), JSON), 400, "malformed_body")


@pytest.mark.parametrize(("document", "status", "code"), bad.TRANSACTIONS_BEYOND_LIMITS)
def test_transactions_beyond_the_limits_are_refused(node: Deployment, document: Any, status: int, code: str) -> None:
    """Keys, values, operations and bytes of a transaction have the format's limits."""
    assert_problem(node.request("POST", "/v1/txn", json.dumps(document).encode(), JSON), status, code)


@pytest.mark.long
def test_transaction_of_a_million_operations_is_refused(node: Deployment) -> None:
    """It is too large as a body and, in the densest encoding, too large as a transaction."""
    put = {"op": "put", "key": "a", "value": ""}
    answer = node.request("POST", "/v1/txn", msgpack.packb({"then": [put] * 100_000}), MSGPACK)
    assert_problem(answer, 413, "txn_too_large")
    body = json.dumps({"then": [put] * 1_000_000}).encode()
    with suppress(ConnectionError):  # the refusal may end the connection before all is sent
        assert_problem(node.request("POST", "/v1/txn", body, JSON), 413, "body_too_large")


def test_command_on_too_many_keys_gets_413(node: Deployment) -> None:
    """A command on more than 1,024 keys gets 413 and changes nothing; `end` before `start` gets its own error."""
    keys = [f"many/{number}" for number in range(1_025)]
    for part in (keys[:1_000], keys[1_000:]):
        document = {"then": [{"op": "put", "key": key, "value": ""} for key in part]}
        assert node.request("POST", "/v1/txn", json.dumps(document).encode(), JSON).status == 200
    assert_problem(node.request("DELETE", "/v1/kv?prefix=many/"), 413, "too_large")
    read = {"then": [{"op": "get", "key": "many/", "end": "many0"}]}
    assert_problem(node.request("POST", "/v1/txn", json.dumps(read).encode(), JSON), 413, "too_large")
    assert node.request("GET", "/v1/kv?prefix=many/&count&limit=0").json()["count"] == 1_025
    assert_problem(node.request("DELETE", "/v1/kv?start=b&end=a"), 400, "empty_range")
    assert_problem(node.request("DELETE", "/v1/kv"), 400, "whole_store")
    assert node.request("DELETE", "/v1/kv?start=many/&end=many/2").status == 200


@pytest.mark.parametrize(("query", "code"), bad.BAD_READS)
def test_invalid_read_options_get_400(node: Deployment, query: str, code: str) -> None:
    """A misspelt, duplicate, out-of-range or future option gets 400 with its name."""
    query = query.replace("revision=99", "revision=999999999999")
    assert_problem(node.request("GET", f"/v1/kv/a?{query}"), 400, code)


@pytest.mark.parametrize(("query", "code"), bad.BAD_RANGES)
def test_invalid_ranges_get_400(node: Deployment, query: str, code: str) -> None:
    """An end before the start, a limit above the page size and unknown names get 400."""
    query = query.replace("revision=100", "revision=999999999999")
    assert_problem(node.request("GET", f"/v1/kv?{query}"), 400, code)


@pytest.mark.parametrize("prefix", ["%FF", "%FF%FF", "%FF" * KEY_BYTES_MAX, ""])
def test_range_with_prefix_0xff_extends_to_the_last_key(node: Deployment, prefix: str) -> None:
    """Nothing is above 0xFF; such a range goes to the last key."""
    assert node.request("PUT", "/v1/kv/" + "%FF" * KEY_BYTES_MAX, b"last").status == 204
    rows = node.request("GET", f"/v1/kv?prefix={prefix}&reverse&limit=1").json()["rows"]
    assert rows[0]["value"] == "last"


def test_a_range_without_an_end_comes_in_pages(node: Deployment) -> None:
    """One answer has a limited number of rows and bytes, however large the range is."""
    for number in range(6):
        assert node.request("PUT", f"/v1/kv/pages/{number}", b"v" * (1 << 20)).status == 204
    answer = node.request("GET", "/v1/kv?prefix=pages/&limit=1000")
    assert answer.json()["more"] is True
    assert [row["key"] for row in answer.json()["rows"]] == [f"pages/{number}" for number in range(4)]
    rest = node.request("GET", answer.json()["next"]).json()
    assert ([row["key"] for row in rest["rows"]], rest["more"]) == (["pages/4", "pages/5"], False)


@pytest.mark.parametrize(
    ("path", "code"),
    [
        ("/v1/changes?after=-1", "bad_parameter"),
        ("/v1/changes?after=9223372036854775808", "bad_parameter"),
        ("/v1/changes?limit=0", "bad_parameter"),
        ("/v1/changes?limit=1000000", "bad_parameter"),
        ("/v1/changes?wait_s=1e9", "bad_parameter"),
        ("/v1/changes?wait_s=nan", "bad_parameter"),
        ("/v1/changes?start=b&end=a", "empty_range"),
        ("/v1/watch?after=x", "bad_parameter"),
        ("/v1/watch?prefix=" + "k" * (KEY_BYTES_MAX + 1), "key_too_long"),
        ("/v1/watch?since=1", "unknown_parameter"),
        ("/v1/kv/a?timeout_s=-1", "bad_parameter"),
        ("/v1/kv/a?timeout_s=1e400", "bad_parameter"),
    ],
)
def test_out_of_range_numbers_are_refused(node: Deployment, path: str, code: str) -> None:
    """Revisions, limits and times have bounds on every route."""
    assert_problem(node.request("GET", path), 400, code)


@pytest.mark.parametrize("last", bad.BAD_EVENT_IDS)
def test_invalid_event_ids_are_refused(node: Deployment, last: bytes) -> None:
    """A watch resumes where it was, or says that it cannot."""
    head = b"GET /v1/watch?after=0 HTTP/1.1\r\n" + HOST + b"Connection: close\r\nLast-Event-ID: "
    assert_refused(raw(node, head + last + b"\r\n\r\n"), 400, "bad_last_event_id")


@pytest.mark.parametrize("path", ["/v1/kv/a", "/v1/kv"])
def test_future_revisions_time_out_or_are_refused(node: Deployment, path: str) -> None:
    """A read that waits for a future revision times out with an error; changes after that revision are refused."""
    answer = node.request("GET", f"{path}?min_revision={(1 << 63) - 1}&timeout_s=0.1")
    assert_problem(answer, 503, "revision_not_reached")
    assert_problem(node.request("GET", f"/v1/changes?after={(1 << 63) - 1}"), 400, "future_revision")


def test_invalid_or_reused_idempotency_keys_are_refused(node: Deployment) -> None:
    """An empty or too long key gets 400. Reusing it with another body, key or kind of request gets 422."""
    for key in ("", "k" * 129):
        answer = node.request("PUT", "/v1/kv/once", b"1", {"Idempotency-Key": key})
        assert_problem(answer, 400, "bad_idempotency_key")
    headers = {"Idempotency-Key": "the same"}
    assert node.request("PUT", "/v1/kv/once", b"1", headers).status == 204
    for method, path, body in (
        ("PUT", "/v1/kv/once", b"2"),
        ("PUT", "/v1/kv/other", b"1"),
        ("DELETE", "/v1/kv/once", None),
        ("DELETE", "/v1/kv?prefix=once", None),
        ("POST", "/v1/txn", b'{"then":[{"op":"put","key":"once","value":"1"}]}'),
    ):
        assert_problem(node.request(method, path, body, {**headers, **JSON}), 422, "idempotency_mismatch")
    assert node.request("GET", "/v1/kv/once").body == b"1"


@pytest.mark.parametrize(
    ("method", "path", "status"),
    [
        ("POST", "/v1/kv/a", 405),
        ("PATCH", "/v1/kv/a", 405),
        ("PUT", "/v1/kv", 405),
        ("GET", "/v1/txn", 405),
        ("DELETE", "/v1/watch", 405),
        ("TRACE", "/v1/status", 405),
        ("GET", "/v1", 404),
        ("GET", "/v1/", 404),
        ("GET", "/v1/kv2/a", 404),
        ("GET", "/v1/nowhere", 404),
        ("GET", "/V1/kv/a", 404),
        ("GET", "//v1/kv/a", 404),
        ("GET", "/v1/../v1/kv/a", 404),
        ("GET", "/%761/kv/a", 404),
        ("GET", "/livez/", 404),
        ("GET", "/", 404),
    ],
)
def test_unknown_paths_and_methods_are_refused(node: Deployment, method: str, path: str, status: int) -> None:
    """Paths match literally, and each method is a different request."""
    assert node.request(method, path, b"").status == status


TEMPLATES = [
    b'PUT /v1/kv/a%2Fb?timeout_s=1 HTTP/1.1\r\nIf-Match: "1"\r\nContent-Type: a/b\r\nIdempotency-Key: k\r\n',
    b'GET /v1/kv/a?level=stale&revision=1&min_revision=0&timeout_s=0.1 HTTP/1.1\r\nIf-None-Match: W/"3"\r\n',
    b"GET /v1/kv?prefix=a&limit=3&keys_only&count=true&reverse=1&after=a HTTP/1.1\r\nAccept: application/msgpack\r\n",
    b"DELETE /v1/kv?start=x&end=xx HTTP/1.1\r\nOrigin: http://127.0.0.1\r\nSec-Fetch-Site: same-origin\r\n",
    b"POST /v1/txn?timeout_s=1 HTTP/1.1\r\nContent-Type: application/json\r\n",
    b"POST /insert-val HTTP/1.1\r\nContent-Type: application/msgpack\r\n",
    b"GET /get-val?key=a&level=stale HTTP/1.1\r\nAuthorization: Bearer x\r\n",
    b"GET /v1/changes?after=1&limit=5&wait_s=0.1&previous HTTP/1.1\r\nLast-Event-ID: 4\r\n",
    b"GET /metrics HTTP/1.1\r\nAccept: application/openmetrics-text;version=1.0.0\r\n",
    b"GET /readyz?verbose=true HTTP/1.1\r\nExpect: 100-continue\r\n",
]
PIECES = [
    b"\x00",
    b"\xff",
    b"%",
    b"%FF",
    b"-1",
    b"9" * 25,
    b"\xb2",
    b" ",
    b"=",
    b"&",
    b"?",
    b'"',
    b",",
    b":",
    b"nan",
    b"1e9",
]


@pytest.mark.long
def test_corrupted_requests_cause_no_internal_error(node: Deployment) -> None:
    """A randomly corrupted request is carried out or refused, and never causes an internal error."""
    chance = random.Random(1)
    for _ in range(1_000):
        head = bytearray(chance.choice(TEMPLATES))
        for _twice in range(chance.choice((1, 1, 2))):
            at = chance.randrange(len(head))
            head[at : at + chance.randrange(3)] = chance.choice(PIECES)
        body = chance.choice((b"", b"{}", b"\x80", b'{"then":[]}', b"\x83\xa2op\xa3SET\xa3key\xa1a\xa5value\xa1b"))
        request = bytes(head) + HOST + b"Connection: close\r\nContent-Length: %d\r\n\r\n" % len(body) + body
        assert b" 500 " not in raw(node, request).partition(b"\r\n")[0], request
