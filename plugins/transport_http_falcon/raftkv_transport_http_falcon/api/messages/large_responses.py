"""Sends responses of many megabytes, without keeping other clients waiting.

JSON can be six times as long as the values in it, and even copying that much takes too long for one iteration of the
event loop. So a large document is encoded row by row, and sent in chunks.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from itertools import chain
from typing import Any, Final

import msgpack
import msgspec
from falcon.asgi import Response

from raftkv_server.frontend.requests import build_from, is_small
from raftkv_transport_http_falcon.api.messages.requests import Request
from raftkv_transport_http_falcon.api.messages.responses import JSON, MSGPACK, respond, wants_msgpack
from raftkv_transport_http_falcon.connections.exchange import FINITE

__all__ = ["STEP_BYTES", "in_parts", "respond_with"]

PART_BYTES: Final = 6 << 20
"""Chunk size of large responses; smaller responses are sent whole, with a Content-Length.

Chunks are large because only written bytes count towards `answers_bytes_max`.
"""
STEP_BYTES: Final = 64 << 10
"""Bytes to encode before yielding to the event loop."""
LIMITED_STEP_BYTES: Final = 8 << 10
"""`STEP_BYTES` for rate-limited users.

Another client's request needs several loop iterations, and waits for one step in each.
"""


async def respond_with(req: Request, resp: Response, data: object, describe: Callable[[], Mapping[str, Any]]) -> None:
    """Respond with the document that `describe()` returns.

    If `data`, its source, is large, the document is built in a thread and encoded incrementally.
    """
    step_bytes = LIMITED_STEP_BYTES if req.store.is_limited else None
    if is_small(data, step_bytes):
        respond(req, resp, describe())
        return

    binary = wants_msgpack(req)
    document = await build_from(data, describe)
    pieces = _msgpack(document) if binary else chain(_json(document), [b"\n"])
    parts = in_parts(pieces, step_bytes=step_bytes or STEP_BYTES)
    first = await anext(parts)
    resp.content_type = MSGPACK if binary else JSON
    if len(first) < PART_BYTES:
        await parts.aclose()
        resp.data = first
    else:
        req.scope[FINITE] = True
        resp.stream = _prepend(first, parts)


async def in_parts(
    pieces: Iterable[bytes],
    pause: Callable[[], Awaitable[None]] = lambda: asyncio.sleep(0),
    step_bytes: int = STEP_BYTES,
) -> AsyncGenerator[bytes, None]:
    """Join lazily encoded fragments into chunks, awaiting `pause` after every `step_bytes`.

    Only the last chunk is shorter than `PART_BYTES`; it may be empty.
    """
    part: list[bytes] = []
    size = paused_at = 0
    for piece in pieces:
        part.append(piece)
        size += len(piece)
        if size - paused_at >= step_bytes:
            paused_at = size
            await pause()
        if size >= PART_BYTES:
            part = [b"".join(part)]  # popped below, so that no local keeps the chunk while the client reads it
            size = 0
            paused_at = 0
            yield part.pop()

    yield b"".join(part)


async def _prepend(first: bytes, rest: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    yield first
    del first
    async for part in rest:
        yield part


def _has_list(value: object) -> bool:
    return isinstance(value, dict) and list in map(type, value.values())


def _json(value: Any) -> Iterator[bytes]:
    """Encode `value` as JSON incrementally, yielding one fragment per innermost list element."""
    if isinstance(value, list):
        yield b"["
        for number, element in enumerate(value):
            yield b"," if number else b""
            yield from _json(element)
        yield b"]"
    elif _has_list(value):
        for number, (name, field) in enumerate(value.items()):
            yield b"%b%b:" % (b"," if number else b"{", msgspec.json.encode(name))
            yield from _json(field)
        yield b"}"
    else:
        yield msgspec.json.encode(value)


def _msgpack(value: Any) -> Iterator[bytes]:
    """Encode `value` as msgpack incrementally, yielding one fragment per innermost list element."""
    if isinstance(value, list):
        yield msgpack.Packer().pack_array_header(len(value))
        for element in value:
            yield from _msgpack(element)
    elif _has_list(value):
        yield msgpack.Packer().pack_map_header(len(value))
        for name, field in value.items():
            yield msgspec.msgpack.encode(name)
            yield from _msgpack(field)
    else:
        yield msgspec.msgpack.encode(value)
