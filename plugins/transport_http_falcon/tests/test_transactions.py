"""`POST /v1/txn`."""

from __future__ import annotations

import json
import tracemalloc
from typing import Any

import msgspec
import pytest
from raftkv_transport_http_falcon.api.messages.request_bodies import decode_json, decode_msgpack
from raftkv_transport_http_falcon.problems import Problem

from plugins.transport_http_falcon.tests.bad_requests import (
    MALFORMED_TRANSACTIONS,
    NO_TRANSACTIONS,
    TRANSACTIONS_BEYOND_LIMITS,
)


def send(served: Any, document: Any, **headers: str) -> Any:
    names = {name.replace("_", "-"): text for name, text in headers.items()}
    return served.request(
        "POST", "/v1/txn", json.dumps(document).encode(), {"Content-Type": "application/json", **names}
    )


def test_conditions_select_the_then_or_else_branch(served: Any) -> None:
    """If all conditions hold, `then` is carried out, otherwise `else`. Each operation has a result."""
    transaction = {
        "compare": [{"key": "a", "target": "mod_revision", "operator": "=", "value": 0}],
        "then": [{"op": "put", "key": "a", "value": "1", "content_type": "text/plain"}, {"op": "get", "key": "a"}],
        "else": [{"op": "get", "key": "a"}, {"op": "delete", "key": "a", "end": "b"}],
    }
    answer = send(served, transaction)
    row = {
        "key": "a",
        "value": "1",
        "create_revision": 1,
        "mod_revision": 1,
        "version": 1,
        "content_type": "text/plain",
    }
    assert (answer.status, answer.headers["raftkv-revision"]) == (200, "1")
    assert answer.json() == {
        "revision": 1,
        "succeeded": True,
        "results": [{"op": "put"}, {"op": "get", "rows": [row]}],
    }
    assert send(served, transaction).json() == {
        "revision": 2,
        "succeeded": False,
        "results": [{"op": "get", "rows": [row]}, {"op": "delete", "deleted": 1}],
    }


@pytest.mark.parametrize(
    ("target", "operator", "value", "holds"),
    [
        ("create_revision", "=", 1, True),
        ("mod_revision", ">", 1, True),
        ("mod_revision", "<", 2, False),
        ("version", "!=", 1, True),
        ("lease", "=", 0, True),
        ("value", "=", "new", True),
        ("value", "!=", "new", False),
    ],
)
def test_every_compare_target_works_with_every_operator(
    served: Any, target: str, operator: str, value: Any, holds: bool
) -> None:
    """Every target works with every operator."""
    served.request("PUT", "/v1/kv/a", b"old")
    served.request("PUT", "/v1/kv/a", b"new")
    compare = {"key": "a", "target": target, "operator": operator, "value": value}
    assert send(served, {"compare": [compare]}).json()["succeeded"] is holds


def test_json_uses_base64_for_binary_data(served: Any) -> None:
    """Requests and answers use base64 for bytes that are not text."""
    document = {
        "compare": [{"key_base64": "/w==", "target": "value", "operator": "!=", "value_base64": "AA=="}],
        "then": [{"op": "put", "key_base64": "/w==", "value_base64": "/v8="}, {"op": "get", "key_base64": "/w=="}],
    }
    row = send(served, document).json()["results"][1]["rows"][0]
    assert (row["key_base64"], row["value_base64"]) == ("/w==", "/v8=")
    assert served.get("/v1/kv/%FF").body == b"\xfe\xff"


def test_msgpack_carries_raw_bytes_in_both_directions(served: Any) -> None:
    """Bytes need no base64 in msgpack."""
    document = {"then": [{"op": "put", "key": b"\xff", "value": b"\x00"}, {"op": "get", "key": b"\xff"}]}
    headers = {"Content-Type": "application/msgpack", "Accept": "application/msgpack"}
    answer = served.request("POST", "/v1/txn", msgspec.msgpack.encode(document), headers)
    assert msgspec.msgpack.decode(answer.body)["results"][1]["rows"][0]["value"] == b"\x00"


def test_retried_transaction_with_an_idempotency_key_is_applied_once(served: Any) -> None:
    """Repeating the request does not apply its operations again."""
    document = {"then": [{"op": "put", "key": "a", "value": "1"}]}
    first = send(served, document, Idempotency_Key="k").json()
    assert send(served, document, Idempotency_Key="k").json() == {**first, "replayed": True}
    assert served.get("/v1/kv/a").headers["etag"] == '"1"'


@pytest.mark.parametrize("document", MALFORMED_TRANSACTIONS)
def test_malformed_transaction_gets_400_and_proposes_nothing(served: Any, document: Any) -> None:
    """They are answered 400, and propose nothing."""
    send(served, document).assert_problem(400, "malformed_body")


def test_unknown_field_error_lists_the_valid_fields(served: Any) -> None:
    """A client that sends `if` learns about `compare`."""
    problem = send(served, {"if": [], "then": []}).assert_problem(400, "malformed_body")
    assert problem["detail"].endswith("no field 'if'; its fields are compare, then, else. Did you mean 'compare'?")
    put = {"op": "put", "key": "a", "value": "1"}
    problem = send(served, {"then": [{**put, "ttl": 5}]}).assert_problem(400, "malformed_body")
    assert problem["detail"].endswith("Did you mean 'ttl_s'?")
    assert served.store.commands == []


def test_ttl_error_shows_its_range_without_an_exponent(served: Any) -> None:
    """The error shows the range without an exponent, for a query and for a transaction."""
    in_query = served.request("PUT", "/v1/kv/a?ttl_s=0", b"1")
    in_body = send(served, {"then": [{"op": "put", "key": "a", "value": "1", "ttl_s": 0}]})
    for answer in (in_query, in_body):
        assert "ttl_s must be seconds, above 0 and up to 316,224,000" in answer.json()["detail"]


def test_invalid_operation_among_many_puts_is_identified(served: Any) -> None:
    """Lists of puts are decoded together, with fields in any order, and one by one if they contain anything else."""
    puts: list[dict[str, Any]] = [{"value": "x", "key": f"k{number}", "op": "put"} for number in range(20)]
    assert send(served, {"then": puts}).json()["results"] == [{"op": "put"}] * 20
    for wrong in ({"value": 5}, {"op": "puts"}, {"key": None}):
        answer = send(served, {"then": [*puts[:7], {**puts[7], **wrong}, *puts[8:]]})
        answer.assert_problem(400, "malformed_body")
        assert f"then[7]: {next(iter(wrong))} must be" in answer.json()["detail"]
    send(served, {"then": [*puts, {**puts[0], "key": "k" * 4_097}]}).assert_problem(400, "key_too_long")


@pytest.mark.parametrize(("document", "status", "code"), TRANSACTIONS_BEYOND_LIMITS)
def test_each_exceeded_limit_has_its_own_error_code(served: Any, document: Any, status: int, code: str) -> None:
    """Each limit of the format has its own code."""
    send(served, document).assert_problem(status, code)


@pytest.mark.parametrize(("body", "content_type", "status", "code"), NO_TRANSACTIONS)
def test_undecodable_body_is_refused(served: Any, body: bytes, content_type: str, status: int, code: str) -> None:
    """This covers truncated and deeply nested bodies, trailing bytes, huge announced lengths, extension types and
    other content types."""
    answer = served.request("POST", "/v1/txn", body, {"Content-Type": content_type})
    answer.assert_problem(status, code)
    assert served.store.commands == []


def test_empty_transaction_is_valid_and_does_nothing(served: Any) -> None:
    """A transaction without conditions and operations is valid, and does nothing."""
    assert send(served, {}).json() == {"revision": 0, "succeeded": True, "results": []}


MILLION = b"\xdd" + (1_000_000).to_bytes(4, "big")


@pytest.mark.parametrize(
    ("decode", "document", "refusal"),
    [
        (decode_json, b"[" + b"{}," * 1_000_000 + b"{}]", Problem),
        (decode_json, b"[" + b"[]," * 1_000_000 + b"[]]", ValueError),
        (decode_msgpack, MILLION + b"\x80" * 1_000_000, Problem),
        (decode_msgpack, MILLION + b"\x90" * 1_000_000, ValueError),
    ],
    ids=["JSON maps", "JSON lists", "msgpack maps", "msgpack lists"],
)
def test_body_with_a_million_empty_lists_or_maps_is_refused_with_bounded_memory(
    decode: Any, document: bytes, refusal: type[Exception]
) -> None:
    """Creating many empty maps or lists would take much time and memory."""
    tracemalloc.start()
    try:
        with pytest.raises(refusal):
            decode(document)
        assert tracemalloc.get_traced_memory()[1] < 20 << 20
    finally:
        tracemalloc.stop()


def test_brackets_inside_json_strings_do_not_count_towards_the_element_limit(served: Any) -> None:
    """Brackets in strings do not count as lists and maps."""
    value = '\\"[{' * 100_000
    assert send(served, {"then": [{"op": "put", "key": "a", "value": value}]}).status == 200
    assert served.get("/v1/kv/a").body == value.encode()


def test_read_only_transaction_is_not_proposed(served: Any) -> None:
    """A retry reads again. Only an empty transaction uses up its idempotency key."""
    reading = {"then": [{"op": "get", "key": "a"}]}
    assert send(served, reading, Idempotency_Key="k").json()["results"] == [{"op": "get", "rows": []}]
    assert served.store.commands == []
    served.request("PUT", "/v1/kv/a", b"1")
    assert send(served, reading, Idempotency_Key="k").json()["results"][0]["rows"][0]["value"] == "1"
    assert send(served, {}, Idempotency_Key="k").status == 200
    late = served.request("PUT", "/v1/kv/a", b"late", {"Idempotency-Key": "k"})
    assert late.json()["code"] == "idempotency_mismatch"
