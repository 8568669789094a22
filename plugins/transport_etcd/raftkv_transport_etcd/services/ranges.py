"""The Range and RangeStream methods of the KV service.

A gRPC message starts with its length. So Range reads all rows first, and buffers them if the worker's memory budget
allows. Otherwise it only measures them, and reads them again at the same revision as fast as the client receives
them.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import suppress
from functools import partial
from typing import Final

from raftkv_core.errors import InvalidRequest, NotApplied, OutcomeUnknown
from raftkv_core.interfaces.transport import Store
from raftkv_transport_etcd.connections.headers import varint
from raftkv_transport_etcd.generated import etcd_pb2 as pb
from raftkv_transport_etcd.services.range_options import add_rows, check_range, fill, is_one_key
from raftkv_transport_etcd.services.response_header import Node
from raftkv_transport_etcd.services.row_encoding import encode_rows
from raftkv_transport_etcd.services.rpc_types import LongRange
from raftkv_transport_etcd.services.sorted_ranges import Selection, SortMemory

__all__ = ["Ranges"]

SHORT_BYTES: Final = 256 << 10
"""Results up to this size are always buffered, regardless of the memory budget."""
MERGED_BYTES: Final = 32 << 10
"""Results up to this size are merged and sent in one write. For larger ones, reparsing costs more than it saves."""
RANGE_BYTES_MAX: Final = (2 << 30) - (1 << 10)
"""protobuf's message size limit, minus space for the other fields."""
FIRST_REVISION_S: Final = 1.0
"""How long a serializable read waits for the first revision of an empty store."""


class Ranges:
    def __init__(self, node: Node, answers_bytes_max: int) -> None:
        self._node = node
        self._sort_memory = SortMemory(answers_bytes_max // 8)
        self._free_buffer_bytes = answers_bytes_max // 2
        """The worker's remaining memory budget for buffered range responses."""

    async def range(self, store: Store, request: pb.RangeRequest) -> pb.RangeResponse | LongRange:
        """Serve etcd's Range. A result of several pages may be returned as a `LongRange`, which is sent in parts."""
        check_range(request)
        if not self._node.has_sent_revision:
            # The store may be empty, at revision 0, which etcd's clients would take for "none".
            await self._make_first_revision(request)

        if not is_one_key(request.key, request.range_end):
            selection = self._select(store, request)
            short_result = await selection.read_if_short()
            if short_result is None:
                return await self._read_all(selection, request)
            response = self._response_without_rows(selection)
            add_rows(response.kvs, short_result, keys_only=request.keys_only)
            return response

        # A serializable read is local, but never older than a response that this node has already sent.
        record, info = await store.get(
            request.key,
            level="stale" if request.serializable else "linearizable",
            revision=request.revision if request.revision > 0 else None,
            min_revision=self._node.newest_sent if request.serializable else None,
        )
        rows = [] if record is None else [(request.key, record)]
        response = pb.RangeResponse(header=self._node.header(info.revision))
        fill(response, request, rows, len(rows))
        return response

    async def stream(self, store: Store, request: pb.RangeRequest) -> AsyncGenerator[bytes, None]:
        """Serve RangeStream: yield a serialized response for each page of the range.

        As in etcd, only the last response has the header, `count` and `more`.
        """
        check_range(request)
        if not self._node.has_sent_revision:
            await self._make_first_revision(request)
        selection = self._select(store, request)
        part = b""
        async for rows in selection:
            if part:
                yield _as_stream_response(part)
            part = encode_rows(rows, keys_only=request.keys_only)
        yield _as_stream_response(part + self._response_without_rows(selection).SerializeToString())

    async def _make_first_revision(self, request: pb.RangeRequest) -> None:
        """Advance an empty store to revision 1, like etcd. Without a quorum, a serializable read uses revision 0."""
        if not request.serializable:
            self._node.header(await self._node.local_revision())
            return
        with suppress(NotApplied, OutcomeUnknown, asyncio.TimeoutError):
            self._node.header(await asyncio.wait_for(self._node.local_revision(), FIRST_REVISION_S))

    def _select(self, store: Store, request: pb.RangeRequest) -> Selection:
        return Selection(store, request, self._node.newest_sent, self._sort_memory)

    def _response_without_rows(self, selection: Selection) -> pb.RangeResponse:
        header = self._node.header(selection.revision)
        return pb.RangeResponse(header=header, more=selection.more, count=selection.count)

    async def _read_all(self, selection: Selection, request: pb.RangeRequest) -> pb.RangeResponse | LongRange:
        """Read a range of several pages, and return it as one message if it is small, or else as parts to send.

        A gRPC response must begin with its size, so all pages have to be read before the first is sent.
        """
        kept_pages: deque[bytes] = deque()
        try:
            size, are_all_kept = await self._measure_and_buffer(selection, request, kept_pages)
        except BaseException:
            self._release_pages(kept_pages)
            raise

        response = self._response_without_rows(selection)
        if are_all_kept and size <= MERGED_BYTES:
            # A small result is cheaper to send as one message.
            while kept_pages:
                response.MergeFromString(self._pop_page(kept_pages))
            return response

        pages = self._yield_kept_pages(kept_pages) if are_all_kept else _read_again(selection, request, size)
        return LongRange(response, size, pages, partial(self._release_pages, kept_pages))

    async def _measure_and_buffer(
        self, selection: Selection, request: pb.RangeRequest, kept_pages: deque[bytes]
    ) -> tuple[int, bool]:
        """Read and encode all pages of a range. Returns their total size, and whether `kept_pages` has them all.

        The pages are kept only if all of them fit into the worker's memory budget. The caller must release them.
        """
        size = 0
        are_all_kept = True
        async for rows in selection:
            page = encode_rows(rows, keys_only=request.keys_only)
            size += len(page)
            if size > RANGE_BYTES_MAX:
                raise InvalidRequest(
                    "the range has more than 2 GiB; read it in parts with a limit, or with RangeStream",
                    code="too_large",
                )

            # A short result may exceed the budget, so that others' large ranges never force a second read of it.
            fits_in_memory = size <= SHORT_BYTES or len(page) <= self._free_buffer_bytes
            if are_all_kept and fits_in_memory:
                self._free_buffer_bytes -= len(page)
                kept_pages.append(page)
            else:
                are_all_kept = False
                self._release_pages(kept_pages)
        return size, are_all_kept

    async def _yield_kept_pages(self, kept: deque[bytes]) -> AsyncIterator[bytes]:
        while kept:
            yield self._pop_page(kept)
            await asyncio.sleep(0)

    def _pop_page(self, kept: deque[bytes]) -> bytes:
        self._free_buffer_bytes += len(kept[0])
        return kept.popleft()

    def _release_pages(self, kept: deque[bytes]) -> None:
        while kept:
            self._pop_page(kept)


async def _read_again(selection: Selection, request: pb.RangeRequest, size: int) -> AsyncIterator[bytes]:
    """Read and yield the encoded pages a second time. They must add up to `size`, which was already announced."""
    async for rows in selection:
        part = encode_rows(rows, keys_only=request.keys_only)
        size -= len(part)
        if size < 0:
            break
        yield part
    if size:
        raise RuntimeError(f"internal error: two reads of a range at revision {selection.revision} differ")


def _as_stream_response(response: bytes) -> bytes:
    """Wrap a serialized RangeResponse in a RangeStreamResponse."""
    return b"\n%b%b" % (varint(len(response)), response)
