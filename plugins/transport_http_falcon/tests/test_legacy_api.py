"""The predecessor's API behaves as its clients expect."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgpack
import pytest

from plugins.transport_http_falcon.tests.bad_requests import BAD_INSERTS
from raftkv_core.commands import Outcome
from raftkv_core.errors import OutcomeUnknown, Unavailable

MSGPACK = {"Content-Type": "application/msgpack"}


def insert(served: Any, document: Any) -> Any:
    return served.request("POST", "/insert-val", msgpack.packb(document), MSGPACK)


def test_legacy_api_sets_gets_and_deletes_a_key(served: Any) -> None:
    """This is the round trip of the predecessor's own test client."""
    answer = insert(served, {"op": "SET", "key": "hello", "value": "world"})
    assert (answer.status, answer.body) == (200, b"ok")
    answer = served.get("/get-val?key=hello")
    assert (answer.status, answer.body) == (200, b"world")
    assert insert(served, {"op": "DELETE", "key": "hello", "value": ""}).body == b"ok"
    answer = served.get("/get-val?key=hello")
    assert (answer.status, answer.body) == (200, b"Key Not Found")


def test_legacy_and_v1_apis_share_one_store(served: Any) -> None:
    """Each API reads what the other one writes."""
    insert(served, {"op": "SET", "key": "a/ü", "value": "1\n=2"})
    assert served.get("/v1/kv/a/%C3%BC").body == b"1\n=2"
    served.request("PUT", "/v1/kv/%FF", b"\xfe")
    assert served.get("/get-val?key=%FF").body == b"\xfe"


@pytest.mark.parametrize(
    "document",
    [
        {"op": "SET", "key": b"a", "value": b"1"},
        {"op": "SET", "key": "a", "value": ""},
        {"op": "SET", "key": "a", "value": "1", "ttl": 5},
        {"op": "DELETE", "key": "a"},
        {"op": "DELETE", "key": "missing", "value": "x"},
    ],
)
def test_valid_legacy_command_returns_ok(served: Any, document: Any) -> None:
    """Binary keys and values work, deletes need no value, missing keys are fine, and unknown fields are ignored."""
    answer = insert(served, document)
    assert (answer.status, answer.body) == (200, b"ok")


@pytest.mark.parametrize("body", BAD_INSERTS)
def test_invalid_legacy_command_returns_error_and_proposes_nothing(served: Any, body: bytes) -> None:
    """Invalid commands are answered `error` with status 200, and propose nothing."""
    answer = served.request("POST", "/insert-val", body, MSGPACK)
    assert (answer.status, answer.body) == (200, b"error")
    assert served.store.commands == []
    assert served.get("/livez").status == 200


@pytest.mark.parametrize("error", [Unavailable("no leader"), OutcomeUnknown("no answer")])
def test_failed_legacy_write_returns_error(served: Any, error: Exception) -> None:
    """The answer is `error` with status 200, whatever the outcome."""
    served.store.error = error
    answer = insert(served, {"op": "SET", "key": "a", "value": "1"})
    assert (answer.status, answer.body) == (200, b"error")


def test_refused_legacy_write_returns_error(served: Any) -> None:
    """This includes refusals of the state machine."""
    served.store.outcome = Outcome(8, 1, "sealed")
    assert insert(served, {"op": "SET", "key": "a", "value": "1"}).body == b"error"


@pytest.mark.parametrize(
    ("method", "path", "content_type"),
    [
        ("POST", "/insert-val", "application/json"),
        ("POST", "/insert-val", ""),
        ("GET", "/insert-val", "application/msgpack"),
        ("PUT", "/insert-val", "application/msgpack"),
        ("OPTIONS", "/insert-val", "application/msgpack"),
        ("POST", "/get-val?key=a", ""),
        ("HEAD", "/get-val?key=a", ""),
        ("PROPFIND", "/get-val?key=a", ""),
        ("GET", "/", ""),
        ("GET", "/get-val/", ""),
        ("GET", "/nowhere", ""),
        ("POST", "/nowhere", ""),
    ],
)
def test_unknown_legacy_request_returns_404(served: Any, method: str, path: str, content_type: str) -> None:
    """Other routes, methods and content types get the predecessor's answer."""
    answer = served.request(method, path, b"", {"Content-Type": content_type})
    assert answer.status == 404
    assert answer.body == (b"" if method == "HEAD" else b"404 Not Found")


def test_content_type_is_matched_ignoring_case_and_parameters(served: Any) -> None:
    """Media types are compared without case and parameters."""
    body = msgpack.packb({"op": "SET", "key": "a", "value": "1"})
    answer = served.request("POST", "/insert-val", body, {"Content-Type": "Application/MsgPack; x=y"})
    assert answer.body == b"ok"


@pytest.mark.parametrize("query", ["", "?", "?key", "?key=", "?other=a", "?key=" + "k" * 4_097])
def test_legacy_get_of_a_missing_or_invalid_key_returns_key_not_found(served: Any, query: str) -> None:
    """This covers missing, empty and too long keys."""
    answer = served.get(f"/get-val{query}")
    assert (answer.status, answer.body) == (200, b"Key Not Found")


def test_legacy_reads_are_linearizable_by_default(served: Any) -> None:
    """The predecessor read locally, which `level=stale` still does."""
    served.get("/get-val?key=a")
    assert served.store.asked[-1][1]["level"] == "linearizable"
    served.get("/get-val?key=a&level=stale")
    assert served.store.asked[-1][1]["level"] == "stale"


def test_failed_legacy_read_returns_an_error_status(served: Any) -> None:
    """The predecessor's reads could not fail. Ours report it by the status."""
    served.store.error = Unavailable("the node is away")
    served.get("/get-val?key=a").assert_problem(503, "unavailable")


def test_legacy_routes_require_the_token(serve: Callable[..., Any], tmp_path: Any) -> None:
    """The token protects these routes like all others."""
    (tmp_path / "token").write_text("secret\n")
    served = serve(token_file=str(tmp_path / "token"))
    body = msgpack.packb({"op": "SET", "key": "a", "value": "1"})
    served.request("POST", "/insert-val", body, MSGPACK).assert_problem(401, "unauthorized")
    answer = served.request("POST", "/insert-val", body, {**MSGPACK, "Authorization": "Bearer secret"})
    assert answer.body == b"ok"
