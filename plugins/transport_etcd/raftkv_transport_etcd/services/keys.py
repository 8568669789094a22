"""The KV service."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from raftkv_core import commands
from raftkv_core.commands import decode_record
from raftkv_core.errors import Compacted, RequestError, Unavailable
from raftkv_core.interfaces.consensus import Level
from raftkv_core.interfaces.transport import Store
from raftkv_core.values import raise_for_status
from raftkv_server.auth import LimitedStore
from raftkv_server.frontend.requests import build_from, only_reads
from raftkv_transport_etcd.generated import etcd_pb2 as pb
from raftkv_transport_etcd.services import transactions
from raftkv_transport_etcd.services.node import Node
from raftkv_transport_etcd.services.paging import Pages
from raftkv_transport_etcd.services.rows import (
    Row,
    add_rows,
    check_range,
    decoded,
    fill,
    is_in_key_order,
    key_value,
    span_of,
)

__all__ = ["Keys"]


class Keys:
    """Each write is one command."""

    def __init__(self, node: Node, range_bytes_max: int) -> None:
        self._node = node
        self._range_bytes_max = range_bytes_max

    async def range(self, store: Store, request: pb.RangeRequest) -> pb.RangeResponse:
        check_range(request)
        key, node = request.key, self._node
        level: Level = "stale" if request.serializable else "linearizable"
        min_revision = node.newest_sent if level == "stale" else None
        at = request.revision if request.revision > 0 else None
        response = pb.RangeResponse()
        if request.range_end:
            revision = await self._fill_from_pages(response, store, request, level, at, min_revision)
        else:
            record, info = await store.get(key, level=level, revision=at, min_revision=min_revision)
            rows, revision = [] if record is None else [(key, record)], info.revision
            fill(response, request, rows, len(rows))
        if not revision:
            node.header(await node.revision())
            return await self.range(store, request)
        response.header.CopyFrom(node.header(revision))
        return response

    async def _fill_from_pages(  # noqa: PLR0917 - what `range` has worked out
        self,
        response: pb.RangeResponse,
        store: Store,
        request: pb.RangeRequest,
        level: Level,
        at: int | None,
        min_revision: int | None,
    ) -> int:
        """Read a range into the response, and return the store's revision. Rows in key order are added page by page;
        others are gathered first, to be filtered and sorted."""
        in_order = is_in_key_order(request)
        pages = Pages(
            store,
            span_of(request.key, request.range_end),
            revision=at,
            level=level,
            min_revision=min_revision,
            limit=0 if request.count_only else request.limit if in_order and request.limit > 0 else None,
            keys_only=request.keys_only and request.sort_target != pb.RangeRequest.VALUE,
            reverse=in_order and request.sort_order == pb.RangeRequest.DESCEND,
            bytes_max=self._range_bytes_max,
        )
        gathered: list[Row] = []
        try:
            async for rows in pages:
                if in_order:
                    add_rows(response.kvs, rows)
                else:
                    gathered += rows
        except Compacted:
            if at is not None or not pages.revision:
                raise
            raise Unavailable("history was compacted while the range was read; retry", code="overtaken") from None
        if in_order:
            response.count, response.more = pages.count, 0 < len(response.kvs) < pages.count
        else:
            await build_from(gathered, partial(fill, response, request, gathered, pages.count))
        return pages.revision

    async def put(self, store: Store, request: pb.PutRequest) -> pb.PutResponse:
        if request.ignore_value or request.ignore_lease or request.lease < 0:
            outcome = raise_for_status(await store.propose(commands.txn([], [transactions.put(request)])))
            _succeeded, (previous,) = outcome.payload
        else:
            command = commands.put(request.key, request.value, lease=request.lease, want_previous=request.prev_kv)
            outcome = raise_for_status(await store.propose(command))
            previous = outcome.payload
        header = self._node.header(outcome.revision)
        if previous is None:
            return pb.PutResponse(header=header)
        return pb.PutResponse(header=header, prev_kv=key_value(request.key, decode_record(previous)))

    async def delete_range(self, store: Store, request: pb.DeleteRangeRequest) -> pb.DeleteRangeResponse:
        if request.range_end:
            outcome = raise_for_status(await store.propose(commands.txn([], [transactions.delete(request)])))
            _succeeded, ((deleted, rows),) = outcome.payload
        else:
            outcome = raise_for_status(
                await store.propose(commands.delete(request.key, want_previous=request.prev_kv))
            )
            deleted, rows = outcome.payload
        response = pb.DeleteRangeResponse(header=self._node.header(outcome.revision), deleted=deleted)
        if rows:
            await build_from(rows, lambda: add_rows(response.prev_kvs, decoded(rows)))
        return response

    async def txn(self, store: Store, request: pb.TxnRequest) -> pb.TxnResponse:
        if self._node.newest_sent and (gets := transactions.plain_gets(request)):
            return await self._get_all(store, gets)
        command = transactions.command_of(request)
        if not self._node.newest_sent:  # Go's locks wait for ever if their key has revision 1
            await self._node.revision()
        outcome = await transactions.execute(store.query if only_reads(command) else store.propose, command)
        header = self._node.header(outcome.revision)
        return await build_from(outcome.payload, partial(transactions.response_to, request, outcome.payload, header))

    async def _get_all(self, store: Store, gets: list[pb.RangeRequest]) -> pb.TxnResponse:
        records, info = await store.get_many([each.key for each in gets])
        response = pb.TxnResponse(header=self._node.header(info.revision), succeeded=True)
        for request, record in zip(gets, records, strict=True):
            answer = response.responses.add().response_range
            answer.header.revision = info.revision
            rows = [] if record is None else [(request.key, record)]
            fill(answer, request, rows, len(rows))
        return response

    async def compact(self, store: LimitedStore, request: pb.CompactionRequest) -> pb.CompactionResponse:
        store.require("admin")
        compacted = (await store.status())["compacted_revision"]
        if request.revision < 0 or 0 < compacted >= request.revision:  # the store would accept it
            raise Compacted(f"history is already compacted up to revision {compacted}")
        outcome = raise_for_status(await store.propose(commands.compact(request.revision)))
        with suppress(RequestError):  # it is done, whether or not this read succeeds
            await self._node.revision()  # now this node's storage shows it, to watches and serializable reads
        return pb.CompactionResponse(header=self._node.header(outcome.revision))
