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
    """Respond with the document that `describe()` builds from `data`, without blocking the event loop for long.

    If `data` is large, the document is built in a thread and encoded in steps, which are smaller for rate-limited
    users. A response that is longer than one chunk is streamed.
    """
    limited_step_bytes = LIMITED_STEP_BYTES if req.store.is_limited else None
    if is_small(data, limited_step_bytes):
        respond(req, resp, describe())
        return

    binary = wants_msgpack(req)
    document = await build_from(data, describe)
    fragments = _msgpack_fragments(document) if binary else chain(_json_fragments(document), [b"\n"])
    chunks = in_parts(fragments, step_bytes=limited_step_bytes or STEP_BYTES)
    first_chunk = await anext(chunks)
    resp.content_type = MSGPACK if binary else JSON
    is_only_chunk = len(first_chunk) < PART_BYTES
    if is_only_chunk:
        await chunks.aclose()
        resp.data = first_chunk
    else:
        # Unlike a watch, this stream ends by itself, so a shutdown must let it finish.
        req.scope[FINITE] = True
        resp.stream = _prepend(first_chunk, chunks)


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
            # The chunk is popped below, so that no local keeps it while the client reads it.
            part = [b"".join(part)]
            size = 0
            paused_at = 0
            yield part.pop()

    yield b"".join(part)


async def _prepend(first: bytes, rest: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    yield first
    del first
    async for part in rest:
        yield part


def _is_dict_with_list(value: object) -> bool:
    return isinstance(value, dict) and list in map(type, value.values())


def _json_fragments(value: Any) -> Iterator[bytes]:
    """Encode `value` as JSON in small fragments. Only lists make a document long, so the rest is encoded whole."""
    if isinstance(value, list):
        yield b"["
        for index, element in enumerate(value):
            yield b"," if index > 0 else b""
            yield from _json_fragments(element)
        yield b"]"
    elif _is_dict_with_list(value):
        for index, (name, field) in enumerate(value.items()):
            opener = b"{" if index == 0 else b","
            yield b"%b%b:" % (opener, msgspec.json.encode(name))
            yield from _json_fragments(field)
        yield b"}"
    else:
        yield msgspec.json.encode(value)


def _msgpack_fragments(value: Any) -> Iterator[bytes]:
    """Encode `value` as msgpack in small fragments. Only lists make a document long, so the rest is encoded whole."""
    if isinstance(value, list):
        yield msgpack.Packer().pack_array_header(len(value))
        for element in value:
            yield from _msgpack_fragments(element)
    elif _is_dict_with_list(value):
        yield msgpack.Packer().pack_map_header(len(value))
        for name, field in value.items():
            yield msgspec.msgpack.encode(name)
            yield from _msgpack_fragments(field)
    else:
        yield msgspec.msgpack.encode(value)
