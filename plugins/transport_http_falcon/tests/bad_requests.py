"""Tables of requests that broken and hostile clients send.

The tests beside this file send them to the transport on an in-memory store, and tests/integration/test_bad_input.py
sends them to a real node.
"""

from __future__ import annotations

from typing import Any

import msgpack

HOST = b"Host: 127.0.0.1\r\n"

MALFORMED = [
    b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Content-Length: 1\r\nContent-Length: 1\r\n\r\nx",
    b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\nx",
    b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Content-Length: 1, 1\r\n\r\nx",
    b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Content-Length: -1\r\n\r\nx",
    b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Content-Length: +1\r\n\r\nx",
    b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Content-Length: 0x1\r\n\r\nx",
    b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Content-Length: \r\n\r\nx",
    b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Content-Length: " + b"9" * 40 + b"\r\n\r\nx",
    b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Content-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
    b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Transfer-Encoding: chunked\r\nContent-Length: 1\r\n\r\n0\r\n\r\n",
    b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n\r\n",
    b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Transfer-Encoding: chunked\r\n\r\n-1\r\nx",
    b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Transfer-Encoding: chunked\r\n\r\n" + b"F" * 20 + b"\r\nx",
    b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Transfer-Encoding: chunked\r\n\r\n1\r\nxx\r\n0\r\n\r\n",
    b"GET /v1/kv/a HTTP/1.1\r\n" + HOST + b"A : b\r\n\r\n",
    b"GET /v1/kv/a HTTP/1.1\r\n" + HOST + b"A: b\r\n c\r\n\r\n",
    b"GET /v1/kv/a HTTP/1.1\r\n" + HOST + b"A: b\x00c\r\n\r\n",
    b"GET /v1/kv/a HTTP/1.1\n" + HOST + b"\r\n",
    b"GET /v1/kv/a b HTTP/1.1\r\n" + HOST + b"\r\n",
    b"GET /v1/kv/\xff HTTP/1.1\r\n" + HOST + b"\r\n",
    b"GET /v1/kv/a HTTP/1.3\r\n" + HOST + b"\r\n",
    b"NONSENSE /v1/kv/a HTTP/1.1\r\n" + HOST + b"\r\n",
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
    b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
]
"""Ambiguous or unparsable requests: 400 `malformed_request`."""

NOT_SERVED: list[tuple[bytes, int, str]] = [
    (b"GET /livez HTTP/1.1\r\n\r\n", 400, "bad_host"),
    (b"GET /livez HTTP/1.1\r\n" + HOST + HOST + b"\r\n", 400, "bad_host"),
    (b"GET /livez HTTP/2.0\r\n" + HOST + b"\r\n", 505, "http_version"),
    (b"GET /livez HTTP/0.9\r\n" + HOST + b"\r\n", 505, "http_version"),
    (b"GET /livez\r\n\r\n", 505, "http_version"),
    (b"CONNECT a:443 HTTP/1.1\r\n" + HOST + b"\r\n", 405, "method_not_allowed"),
    (b"GET ftp://x/livez HTTP/1.1\r\n" + HOST + b"\r\n", 400, "bad_target"),
    (b"GET /livez#x HTTP/1.1\r\n" + HOST + b"\r\n", 400, "bad_target"),
    (b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Transfer-Encoding: gzip, chunked\r\n\r\n", 501, "transfer_encoding"),
    (
        b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Transfer-Encoding: xchunked\r\n\r\n0\r\n\r\n",
        501,
        "transfer_encoding",
    ),
    (
        b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Expect: a-miracle\r\nContent-Length: 1\r\n\r\n",
        417,
        "expectation_failed",
    ),
    (b"PUT /v1/kv/a HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nx\r\n0\r\n\r\n", 400, "malformed_request"),
    (b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Content-Length: 4194305\r\n\r\n", 413, "value_too_large"),
    (b"POST /v1/txn HTTP/1.1\r\n" + HOST + b"Content-Length: 99999999999999\r\n\r\n", 413, "body_too_large"),
]
"""Well-formed requests that cannot be served, with their status and code."""

BAD_INSERTS = [
    b"",
    b"\xc0",
    b"\x01",
    b"SET a b",
    msgpack.packb([]),
    msgpack.packb({}),
    msgpack.packb({"op": "SET", "key": "a"}),
    msgpack.packb({"op": "SET", "value": "a"}),
    msgpack.packb({"op": "SET", "key": "", "value": "1"}),
    msgpack.packb({"op": "SET", "key": "k" * 4_097, "value": "1"}),
    msgpack.packb({"op": "SET", "key": "a", "value": "v" * ((3 << 19) + 1)}),
    msgpack.packb({"op": "set", "key": "a", "value": "1"}),
    msgpack.packb({"op": "GET", "key": "a", "value": "1"}),
    msgpack.packb({"op": b"SET", "key": "a", "value": "1"}),
    msgpack.packb({"op": "SET", "key": "a", "value": 1}),
    msgpack.packb({"op": "SET", "key": "a", "value": True}),
    msgpack.packb({"op": "SET", "key": "a", "value": None}),
    msgpack.packb({"op": "SET", "key": "a", "value": float("nan")}),
    msgpack.packb({"op": "SET", "key": "a", "value": []}),
    msgpack.packb({"op": "SET", "key": ["a"], "value": "1"}),
    msgpack.packb({"op": "SET", "key": {"a": "b"}, "value": "1"}),
    msgpack.packb({"op": "DELETE", "key": "a", "value": 1}),
    msgpack.packb({"op": "SET", "key": "a", "value": msgpack.ExtType(5, b"x")}),
    msgpack.packb({"op": "SET", "key": "a", "value": msgpack.Timestamp(1, 1)}),
    msgpack.packb({1: 2, "op": "SET", "key": "a", "value": "1"}),
    msgpack.packb({"op": "SET", "key": "a", "value": "1"}) + b"\x00",
    msgpack.packb({"op": "SET", "key": "a", "value": "1"})[:-1],
    msgpack.packb({str(number): "" for number in range(14)} | {"op": "SET", "key": "a", "value": "1"}),
    b"\x84" + b"".join(map(msgpack.packb, ("op", "SET", "key", "a", "value", "1", "key", "b"))),
    b"\x83\xa2op\xa3SET\xa3key\xa1a\xa5value\xa2\xff\xfe",
    b"\xdf\xff\xff\xff\xff",
    b"\xdd\xff\xff\xff\xff",
    b"\xdb\xff\xff\xff\xffabc",
    b"\xc6\xff\xff\xff\xffabc",
    b"\x81" * 100_000,
    b"\x91" * 100_000,
    b"\x83\xa2op\xa3SET\xa3key\xa1a\xa5value\xcf\xff\xff\xff\xff\xff\xff\xff\xff",
]
"""Bodies of `/insert-val` that are not commands; the answer is `error`."""

PUT = {"op": "put", "key": "a", "value": "1"}
COMPARE = {"key": "a", "target": "version", "operator": "=", "value": 1}

MALFORMED_TRANSACTIONS: list[Any] = [
    [],
    "text",
    None,
    {"them": [PUT]},
    {"then": PUT},
    {"then": [1]},
    {"then": [{**PUT, "op": "PUT"}]},
    {"then": [{"key": "a"}]},
    {"then": [{"op": "put", "key": "a"}]},
    {"then": [{"op": "put", "value": "a"}]},
    {"then": [{**PUT, "ttl": 5}]},
    {"then": [{**PUT, "ttl_s": 0}]},
    {"then": [{**PUT, "ttl_s": 0, "lease": "1"}]},
    {"then": [{**PUT, "key": 1}]},
    {"then": [{**PUT, "key_base64": "YQ=="}]},
    {"then": [{"op": "get", "key_base64": "&"}]},
    {"then": [{"op": "get", "key_base64": "YQ"}]},
    {"then": [{"op": "get", "key": "a", "limit": -1}]},
    {"then": [{"op": "get", "key": "a", "limit": True}]},
    {"then": [{"op": "get", "key": "a", "limit": 2**63}]},
    {"then": [{**PUT, "content_type": 1}]},
    {"compare": [{**COMPARE, "target": "size"}]},
    {"compare": [{**COMPARE, "operator": "=="}]},
    {"compare": [{**COMPARE, "value": "1"}]},
    {"compare": [{**COMPARE, "value": 1.0}]},
    {"compare": [{**COMPARE, "target": "value"}]},
]
"""Documents that are not transactions: 400 `malformed_body`."""

TRANSACTIONS_BEYOND_LIMITS: list[tuple[Any, int, str]] = [
    ({"then": [{**PUT, "key": ""}]}, 400, "empty_key"),
    ({"then": [{**PUT, "key": "k" * 4_097}]}, 400, "key_too_long"),
    ({"then": [{**PUT, "value": "v" * ((3 << 19) + 1)}]}, 413, "value_too_large"),
    ({"then": [PUT] * 1_025}, 413, "txn_too_large"),
    ({"then": [{**PUT, "value": "v" * (1 << 20)}] * 2}, 413, "command_too_large"),
    ({"then": [{"op": "delete", "key": "b", "end": "a"}]}, 400, "empty_range"),
]
"""Documents, their status and code."""

NO_TRANSACTIONS: list[tuple[bytes, str, int, str]] = [
    (b"{", "application/json", 400, "malformed_body"),
    (b"[" * 100_000, "application/json", 400, "malformed_body"),
    (b'{"then": []} x', "application/json", 400, "malformed_body"),
    (b'{"compare": [{"key": "\xff"}]}', "application/json", 400, "malformed_body"),
    (b"\xdf\xff\xff\xff\xff", "application/msgpack", 400, "malformed_body"),
    (b"\x91" * 100_000, "application/msgpack", 400, "malformed_body"),
    (b"\x80\x80", "application/msgpack", 400, "malformed_body"),
    (b"\x81\xa4then\xc7\x01\x05x", "application/msgpack", 400, "malformed_body"),
    (b"\x81\x01\x02", "application/msgpack", 400, "malformed_body"),
    (b"", "application/msgpack", 400, "malformed_body"),
    (b"\x82\xa4then\x90\xa4then\x90", "application/msgpack", 400, "malformed_body"),
    (b'{"then": [], "then": []}', "application/json", 400, "malformed_body"),
    (b'{"compare": [' + b"{}," * 1_024 + b"{}]}", "application/json", 413, "txn_too_large"),
    (b"{}", "text/plain", 415, "content_type"),
    (b"{}", "", 415, "content_type"),
]
"""Bodies that are not documents, with content type, status and code."""

BAD_READS = [
    ("level=strong", "bad_parameter"),
    ("levle=stale", "unknown_parameter"),
    ("revision=-1", "bad_parameter"),
    ("revision=1.5", "bad_parameter"),
    ("revision=9223372036854775808", "bad_parameter"),
    ("revision=%D9%A1", "bad_parameter"),
    ("revision=", "bad_parameter"),
    ("level=stale&level=stale", "repeated_parameter"),
    ("timeout_s=0", "bad_parameter"),
    ("timeout_s=nan", "bad_parameter"),
    ("timeout_s=inf", "bad_parameter"),
    ("timeout_s=61", "bad_parameter"),
    ("level=%", "bad_percent_encoding"),
    ("revision=99", "future_revision"),
]
"""Queries of `GET /v1/kv/a`: 400 and the code."""

BAD_RANGES = [
    ("prefix=a&start=b", "bad_parameter"),
    ("start=b&end=a", "empty_range"),
    ("start=a&end=a", "empty_range"),
    ("limit=1001", "bad_parameter"),
    ("limit=-1", "bad_parameter"),
    ("limit=10x", "bad_parameter"),
    ("after=", "empty_key"),
    ("prefix=" + "k" * 4_097, "key_too_long"),
    ("keys_only=perhaps", "bad_parameter"),
    ("recurse=true", "unknown_parameter"),
    ("revision=100", "future_revision"),
]
"""Queries of `GET /v1/kv`: 400 and the code."""

NO_MEMBERS = [
    ("node2", "file:///etc/passwd"),
    ("node2", "10.0.0.2"),
    ("node2", "10.0.0.2:0"),
    ("node2", "node2..lan:8088"),
    ("node2", "x" * 64 + ":8088"),
    ("node2", "10.0.0.2:99999"),
    ("node2", "0.0.0.0:8088"),
    ("node2", "%3A8088"),
    ("node2", "unix:/tmp/x"),
    ("node2", "a%20b:1"),
    ("node2", "a%00b:1"),
    ("node2", "%C3%A4:1"),
    ("node2", "169.254.169.254:80"),
    ("node2", "%5Bfe80::1%5D:80"),
    ("node2", "224.0.0.1:8088"),
    ("no%2Fde", "10.0.0.2:8088"),
    ("n" * 65, "10.0.0.2:8088"),
    ("node2%0A", "10.0.0.2:8088"),
]
"""Node ids and addresses that cannot join: 400."""

BAD_EVENT_IDS = [b"-1", b"x", b"1.0", b"1_0", b"\xb2", b"9223372036854775808", b"9" * 5_000]
"""Values of Last-Event-ID that no watch produces: 400 `bad_last_event_id`."""


def _field(value: bytes) -> bytes:
    """A transaction in msgpack that compares a version with the given encoded value."""
    compare = {"key": "a", "target": "version", "operator": "="}
    fields = b"".join(msgpack.packb(name) + msgpack.packb(word) for name, word in compare.items())
    return b"\x81\xa7compare\x91\x84" + fields + b"\xa5value" + value


BOMBS: dict[str, bytes] = {
    "array32 of 2^32-1": b"\xdd\xff\xff\xff\xff",
    "map32 of 2^32-1 in a field": b"\x81\xa4then\xdf\xff\xff\xff\xff",
    "array32 of 2^32-1 in a field": b"\x81\xa4then\xdd\xff\xff\xff\xff",
    "bin32 of 2^32-1": b"\x81\xa4then\xc6\xff\xff\xff\xff",
    "str32 of 2^32-1": b"\xdb\xff\xff\xff\xffthen",
    "ext32 of 2^32-1": b"\xc9\xff\xff\xff\xff\x01",
    "very deep arrays": b"\x91" * 1_000_000,
    "very deep maps": b"\x81\xa1a" * 300_000,
    "deep in a field": b"\x81\xa4then" + b"\x91" * 100_000 + b"\xc0",
    "a million empty maps": b"\x81\xa4then\xdd\x00\x0f\x42\x40" + b"\x80" * 1_000_000,
    "a million compares": b"\x81\xa7compare\xdd\x00\x0f\x42\x40" + b"\x80" * 1_000_000,
    "timestamp": _field(b"\xd6\xff\x00\x00\x00\x01"),
    "ext": _field(b"\xd4\x05\x00"),
    "NaN": _field(b"\xcb\x7f\xf8\x00\x00\x00\x00\x00\x00"),
    "infinity": _field(b"\xcb\x7f\xf0\x00\x00\x00\x00\x00\x00"),
    "bool for int": _field(b"\xc3"),
    "2^64-1": _field(b"\xcf\xff\xff\xff\xff\xff\xff\xff\xff"),
    "2^63": _field(b"\xcf\x80\x00\x00\x00\x00\x00\x00\x00"),
    "negative": _field(b"\xff"),
    "nil": _field(b"\xc0"),
    "key that is no text": b"\x81\x01\x90",
    "key of invalid UTF-8": b"\x81\xa2\xff\xfe\x90",
    "key of bytes": b"\x81\xc4\x04then\x90",
    "key of nil": b"\x81\xc0\x90",
    "truncated": b"\x81\xa4then",
    "never used byte": b"\xc1",
}


"""Bodies of `/v1/txn` in msgpack: 400 `malformed_body`, or as in TOO_MANY."""

JSON_BOMBS: dict[str, bytes] = {
    "very deep": b'{"then":' + b"[" * 500_000,
    "beyond 64 bits": b'{"compare":[{"key":"a","target":"version","operator":"=","value":1' + b"0" * 400 + b"}]}",
    "very many digits": b'{"compare":[{"key":"a","target":"version","operator":"=","value":'
    + b"9" * 1_000_000
    + b"}]}",
    "exponent": b'{"compare":[{"key":"a","target":"version","operator":"=","value":1e999999}]}',
    "NaN": b'{"compare":[{"key":"a","target":"version","operator":"=","value":NaN}]}',
    "bool for int": b'{"compare":[{"key":"a","target":"version","operator":"=","value":true}]}',
    "lone surrogate": b'{"then":[{"op":"get","key":"\\ud800"}]}',
    "invalid UTF-8": b'{"then":[{"op":"get","key":"\xff"}]}',
    "UTF-16": '{"then":[]}'.encode("utf-16"),
    "byte order mark": b'\xef\xbb\xbf{"then":[]}',
    "trailing bytes": b'{"then":[]}{}',
    "a million empty maps": b'{"then":[' + b"{}," * 1_000_000 + b"{}]}",
}
"""The same in JSON."""

TOO_MANY = {"a million empty maps", "a million compares"}
"""The JSON and msgpack bodies that get 413 `txn_too_large`."""
