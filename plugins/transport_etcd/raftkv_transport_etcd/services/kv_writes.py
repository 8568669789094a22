"""The KV service, except for Range (see `ranges.py`)."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any

from raftkv_core import commands
from raftkv_core.commands import decode_record
from raftkv_core.errors import Compacted, RequestError
from raftkv_core.interfaces.transport import Store
from raftkv_core.limits import KEY_BYTES_MAX
from raftkv_core.values import raise_for_status
from raftkv_server.auth import LimitedStore
from raftkv_server.frontend.requests import build_from, only_reads
from raftkv_transport_etcd.generated import etcd_pb2 as pb
from raftkv_transport_etcd.services import transactions
from raftkv_transport_etcd.services.long_range_bounds import is_long, shortened
from raftkv_transport_etcd.services.range_options import add_rows, decoded, fill, is_one_key, key_value
from raftkv_transport_etcd.services.response_header import FIRST_KEY, Node

__all__ = ["Keys"]


class Keys:
    """Serves Put, DeleteRange, Txn and Compact. If a call proposes several commands, only the last changes data."""

    def __init__(self, node: Node, operations_max: int) -> None:
        self._node = node
        self._operations_max = operations_max

    async def put(self, store: Store, request: pb.PutRequest) -> pb.PutResponse:
        """Serve Put. The options that a plain put lacks, and an invalid lease, take the path of a transaction."""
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
        """Serve etcd's DeleteRange. Anything but a single key is deleted through a transaction."""
        has_long_bound = is_long(request)
        if has_long_bound:
            # etcd accepts range bounds of any length. RaftKV's are limited, so try equivalent shorter ones first.
            response = await self._try_delete_with_short_bounds(store, request)
            if response is not None:
                return response

        if is_one_key(request.key, request.range_end):
            command = commands.delete(request.key, want_previous=request.prev_kv)
            outcome = raise_for_status(await store.propose(command))
            deleted_count, previous_rows = outcome.payload
        else:
            command = commands.txn([], [transactions.delete(request)])
            outcome = raise_for_status(await store.propose(command))
            _succeeded, (delete_result,) = outcome.payload
            deleted_count, previous_rows = delete_result

        response = pb.DeleteRangeResponse(header=self._node.header(outcome.revision), deleted=deleted_count)
        if previous_rows:
            await build_from(previous_rows, lambda: add_rows(response.prev_kvs, decoded(previous_rows)))
        return response

    async def _try_delete_with_short_bounds(
        self, store: Store, request: pb.DeleteRangeRequest
    ) -> pb.DeleteRangeResponse | None:
        """Delete a range after shortening its overlong bounds. Returns None, and changes nothing, if that fails."""
        as_txn = pb.TxnRequest(success=[pb.RequestOp(request_delete_range=request)])
        txn_response = await self._try_with_short_bounds(store, as_txn)
        if txn_response is None:
            return None
        response = txn_response.responses[0].response_delete_range
        response.header.CopyFrom(txn_response.header)
        return response

    async def txn(self, store: Store, request: pb.TxnRequest) -> pb.TxnResponse:
        """Serve etcd's Txn. A transaction that only reads needs no log entry."""
        # An empty RaftKV store is at revision 0, whereas etcd starts at 1. Once a response has carried a revision,
        # the store is known to be past 0.
        may_be_at_revision_zero = not self._node.has_sent_revision
        if not may_be_at_revision_zero:
            single_key_gets = transactions.plain_gets(request)
            if single_key_gets:
                return await self._get_all(store, single_key_gets)

        command = transactions.command_of(request, self._operations_max)
        if may_be_at_revision_zero:
            # This raises the revision to 1. If a lock's key got revision 1, etcd's Go client would wait for ever.
            await self._node.revision()

        if only_reads(command):
            outcome = await transactions.execute(store.query, command)
        else:
            # etcd accepts range bounds of any length. RaftKV's are limited, so a longer bound needs rewriting.
            may_have_long_bound = len(command) > KEY_BYTES_MAX
            if may_have_long_bound:
                response = await self._try_with_short_bounds(store, request)
                if response is not None:
                    return response
            outcome = await transactions.execute(store.propose, command)

        return await self._response_to(request, outcome.payload, outcome.revision)

    async def _try_with_short_bounds(self, store: Store, request: pb.TxnRequest) -> pb.TxnResponse | None:
        """Execute a transaction after shortening its overlong range bounds (see `long_range_bounds.py`).

        Returns None if that is impossible. Nothing has changed then, and the original request must be proposed.
        """
        guarded = shortened(request)
        if guarded is None:
            return None
        outcome = await transactions.execute(store.propose, commands.txn(*transactions.parts_of(guarded)))
        is_done, results = outcome.payload
        if not is_done:
            return None
        return await self._response_to(guarded.success[0].request_txn, results[0], outcome.revision)

    async def _response_to(self, request: pb.TxnRequest, payload: Any, revision: int) -> pb.TxnResponse:
        header = self._node.header(revision)
        return await build_from(payload, partial(transactions.response_to, request, payload, header))

    async def _get_all(self, store: Store, gets: list[pb.RangeRequest]) -> pb.TxnResponse:
        """Serve a transaction that only gets single keys, with one read of the store."""
        records, info = await store.get_many([each.key for each in gets])
        response = pb.TxnResponse(header=self._node.header(info.revision), succeeded=True)
        for request, record in zip(gets, records, strict=True):
            answer = response.responses.add().response_range
            answer.header.revision = info.revision
            rows = [] if record is None else [(request.key, record)]
            fill(answer, request, rows, len(rows))
        return response

    async def compact(self, store: LimitedStore, request: pb.CompactionRequest) -> pb.CompactionResponse:
        """Serve Compact. As in etcd, a revision that is already compacted is an error."""
        store.require("admin")
        # The status is local, so a linearizable read must come first, or a recent compaction could be missed.
        await self._node.store.get(FIRST_KEY)
        compacted = (await store.status())["compacted_revision"]
        # The store would accept such a revision, but etcd refuses it.
        if request.revision < 0 or 0 < compacted >= request.revision:
            raise Compacted(f"history is already compacted up to revision {compacted}")
        outcome = raise_for_status(await store.propose(commands.compact(request.revision)))
        # This read makes the compaction visible to watches and serializable reads. It is committed even if the read
        # fails.
        with suppress(RequestError):
            await self._node.store.get_many([])
        return pb.CompactionResponse(header=self._node.header(outcome.revision))
