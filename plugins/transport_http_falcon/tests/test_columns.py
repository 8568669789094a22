"""A page in columns has the same entries as a page in rows."""

from __future__ import annotations

from typing import Any

import pytest
from raftkv_transport_http_falcon.api.messages import columns
from raftkv_transport_http_falcon.api.messages.columns import COLUMNS

from raftkv_client.connections.http_codec import Response
from raftkv_client.steps.page_decoding import PAGE_HEADERS, decode_page
from raftkv_core import commands
from raftkv_core.values import WRITER
from raftkv_server.frontend import paging


@pytest.fixture(scope="module")
def filled(shared: Any) -> Any:
    lease = shared.request("POST", "/v1/leases?ttl_s=600").json()["lease"]
    shared.request("PUT", f"/v1/kv/mixed/leased?lease={lease}", b"")
    shared.request("PUT", "/v1/kv/mixed/typed", b"line\nbreak", headers={"content-type": "text/plain"})
    signed = commands.put(b"mixed/signed", b"1", attributes={WRITER: "deploy"})
    shared.call(lambda: shared.store.apply(signed))
    for key, value in {
        "binary/%FF": bytes(range(256)),
        "binary/a": b"",
        "text/%C3%BC": b"\n",
        "text/x": b"1",
    }.items():
        shared.request("PUT", f"/v1/kv/{key}", value)
    return shared


def fetch(served: Any, target: str, headers: dict[str, str]) -> Response:
    received = served.get(target, **headers)
    assert received.status == 200
    response = Response()
    response.headers, response.body = received.headers, bytearray(received.body)
    return response


@pytest.mark.parametrize(
    "query", ["", "prefix=text/", "prefix=binary/", "prefix=mixed/", "keys_only", "limit=2&reverse&count"]
)
def test_columns_have_the_same_entries_and_fields_as_rows(filled: Any, query: str) -> None:
    """That holds for binary keys and values, leases, content types and writers."""
    in_columns = fetch(filled, f"/v1/kv?{query}", PAGE_HEADERS)
    in_rows = fetch(filled, f"/v1/kv?{query}", {})
    assert (in_columns.headers["content-type"], in_rows.headers["content-type"]) == (COLUMNS, "application/json")

    column_page, column_entries = decode_page(in_columns)
    row_page, row_entries = decode_page(in_rows)
    assert column_entries == row_entries != []
    assert {**column_page, "columns": 0, "rows": 0} == {**row_page, "columns": 0, "rows": 0}


@pytest.mark.parametrize("limit", ["_ROWS_MAX", "_KEYS_BYTES_MAX", "_VALUES_BYTES_MAX"])
def test_page_too_large_for_one_step_is_sent_in_rows(filled: Any, monkeypatch: Any, limit: str) -> None:
    """Rows are encoded in steps, between which other requests are served."""
    monkeypatch.setattr(columns, limit, 1)
    response = fetch(filled, "/v1/kv?prefix=text/", PAGE_HEADERS)
    assert response.headers["content-type"] == "application/json"
    assert [entry.key for entry in decode_page(response)[1]] == ["text/x", "text/ü"]


def test_node_with_middleware_sends_rows(serve: Any) -> None:
    """Middleware may edit a page's JSON, or cache it for clients that cannot read columns."""

    class Redaction:
        async def process_response(self, req: Any, resp: Any, resource: Any, succeeded: bool) -> None:
            if resp.content_type == "application/json" and resp.data:
                resp.data = resp.data.replace(b"secret", b"hidden")

    served = serve(Redaction())
    served.request("PUT", "/v1/kv/key", b"secret")
    (entry,) = decode_page(fetch(served, "/v1/kv", PAGE_HEADERS))[1]
    assert entry.text == "hidden"


def test_client_that_falls_back_to_msgpack_gets_msgpack(filled: Any) -> None:
    """The page's other fields are then binary, which the JSON of columns would turn into unmarked base64."""
    response = fetch(filled, "/v1/kv?limit=1", {"accept": f"{COLUMNS}, application/msgpack"})
    assert response.headers["content-type"] == "application/msgpack"


def test_columns_vary_by_accept(filled: Any) -> None:
    """A proxy that caches despite `no-store` must not serve them to clients that read only rows."""
    assert fetch(filled, "/v1/kv", PAGE_HEADERS).headers["vary"] == "Accept"


def test_client_reads_columns_after_a_proxy_has_added_a_charset(filled: Any) -> None:
    """nginx does that with `charset_types *`."""
    response = fetch(filled, "/v1/kv?prefix=text/", PAGE_HEADERS)
    response.headers["content-type"] += "; charset=utf-8"
    assert [entry.key for entry in decode_page(response)[1]] == ["text/x", "text/ü"]


def test_truncated_values_are_an_error(filled: Any) -> None:
    """The client returns no shortened value."""
    response = fetch(filled, "/v1/kv?prefix=text/", PAGE_HEADERS)
    del response.body[-1]
    with pytest.raises(ValueError, match="size"):
        decode_page(response)


def test_columns_carry_lease_writer_and_content_type(filled: Any) -> None:
    """Each entry gets its own, although other entries of the page lack them."""
    leased, signed, typed = decode_page(fetch(filled, "/v1/kv?prefix=mixed/", PAGE_HEADERS))[1]
    assert (bool(leased.lease), signed.writer, typed.content_type) == (True, "deploy", "text/plain")


def test_page_that_is_read_in_several_pieces_keeps_its_attributes(filled: Any, monkeypatch: Any) -> None:
    in_one_piece = fetch(filled, "/v1/kv", PAGE_HEADERS).body
    monkeypatch.setattr(paging, "PIECE_BYTES", 20)
    assert fetch(filled, "/v1/kv", PAGE_HEADERS).body == in_one_piece


def test_negative_value_size_is_an_error() -> None:
    response = Response()
    response.headers = {"content-type": COLUMNS}
    response.body = bytearray(b'{"columns": {"key": ["a", "b"], "value_size": [-1, 2]}}\nx')
    with pytest.raises(ValueError, match="announced size"):
        decode_page(response)
