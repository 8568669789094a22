"""The parser reads answers completely, however they are split, and refuses invalid ones."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv_client.connections.http_codec import BrokenAnswer, Request, Response

CHUNKED = b"5\r\nhello\r\n6;x=y\r\n world\r\n0\r\n\r\n"
ANSWERS = {
    b'HTTP/1.1 200 OK\r\nETag: "7"\r\nContent-Length: 11\r\n\r\nhello world': (200, b"hello world", True),
    b"HTTP/1.1 204 No Content\r\nRaftkv-Revision: 7\r\n\r\n": (204, b"", True),
    b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n" + CHUNKED: (
        200,
        b"hello world",
        True,
    ),
    b"HTTP/1.1 413 Too Large\r\nConnection: close\r\ncontent-length:0\r\n\r\n": (413, b"", False),
    b"HTTP/1.0 200 OK\r\n\r\nhello world": (200, b"hello world", False),
}


@given(st.sampled_from(sorted(ANSWERS)), st.lists(st.integers(1, 200)))
def test_response_parses_at_any_chunk_boundary(data: bytes, cuts: list[int]) -> None:
    """An answer can be split anywhere."""
    status, body, is_reusable = ANSWERS[data]
    ends = sorted({cut for cut in cuts if cut < len(data)} | {len(data)})
    parts = [data[start:end] for start, end in zip([0, *ends], ends, strict=False)]
    answer = Response()
    over = [answer.feed(part) for part in parts]
    if data.startswith(b"HTTP/1.0"):
        over.append(answer.feed(b""))
    assert over == [False] * (len(over) - 1) + [True]
    assert (answer.status, bytes(answer.body), answer.is_reusable) == (status, body, is_reusable)


@pytest.mark.parametrize(
    "data",
    [
        b"SSH-2.0-OpenSSH_9.2\r\n",
        b"\x15\x03\x01\x00\x02\x02",
        b"HTTP/1.1 OK\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: x\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n123",
        b"HTTP/1.1 200 OK\r\nx: " + b"x" * 70_000,
    ],
)
def test_malformed_response_raises_at_once(data: bytes) -> None:
    """The error comes at once, not after the timeout."""
    with pytest.raises(BrokenAnswer):
        Response().feed(data)


@pytest.mark.parametrize("data", [b"", b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhell"])
def test_truncated_response_raises(data: bytes) -> None:
    """A truncated value is never returned as the whole value."""
    answer = Response()
    assert not data or not answer.feed(data)
    with pytest.raises(BrokenAnswer):
        answer.feed(b"")


def test_request_target_is_sent_unchanged() -> None:
    """The target is sent unchanged, and a body has a Content-Length."""
    request = Request("PUT", "/v1/kv/a%2F..%2Fb", {"if-none-match": "*"}, b"xy")
    assert request.encode("host: a\r\n") == (
        b"PUT /v1/kv/a%2F..%2Fb HTTP/1.1\r\nhost: a\r\nif-none-match: *\r\ncontent-length: 2\r\n\r\nxy"
    )
