"""Translates etcd transactions to RaftKV commands and their results back, with etcd's validation."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Any, Final

from raftkv_core import commands
from raftkv_core.commands import Compare, Op, Operation, Operator, Target, decode_record
from raftkv_core.errors import InvalidRequest, Refused
from raftkv_core.limits import WIDE_PARTS_MAX
from raftkv_core.values import Outcome, Status, raise_for_status
from raftkv_transport_etcd.generated import etcd_pb2 as pb
from raftkv_transport_etcd.services.range_options import (
    add_rows,
    check_range,
    decoded,
    fill,
    is_in_key_order,
    is_one_key,
    key_value,
    span_of,
)

__all__ = ["command_of", "delete", "execute", "parts_of", "plain_gets", "put", "response_to"]

PLAIN_GETS_MAX: Final = 8
"""The most gets in a fast-path transaction. So few values of any size can be encoded on the event loop."""

_TARGETS: Final = {
    pb.Compare.VERSION: (Target.VERSION, "version"),
    pb.Compare.CREATE: (Target.CREATE, "create_revision"),
    pb.Compare.MOD: (Target.MOD, "mod_revision"),
    pb.Compare.VALUE: (Target.VALUE, "value"),
    pb.Compare.LEASE: (Target.LEASE, "lease"),
}
_OPERATORS: Final = {
    pb.Compare.EQUAL: Operator.EQUAL,
    pb.Compare.GREATER: Operator.GREATER,
    pb.Compare.LESS: Operator.LESS,
    pb.Compare.NOT_EQUAL: Operator.NOT_EQUAL,
}

# ---------------------------------------------------------------- requests


def plain_gets(request: pb.TxnRequest) -> list[pb.RangeRequest]:
    """Return the operations if the transaction does nothing but get a few keys; otherwise [].

    Such a transaction can be served without a log entry. Raises InvalidRequest.
    """
    if request.compare or request.failure or len(request.success) > PLAIN_GETS_MAX:
        return []
    gets = [each.request_range for each in request.success]
    # For any other kind of operation, `request_range` is empty and has no key.
    if not all(each.key and _is_one_key(each) for each in gets):
        return []
    for each in gets:
        check_range(each)
    return gets


def command_of(request: pb.TxnRequest, operations_max: int) -> bytes:
    """Validate a TxnRequest and encode it as a command. Raises InvalidRequest.

    Nested transactions share `operations_max` with the enclosing ones.
    """
    _count_parts(request, operations_max)
    parts = parts_of(request)
    _check_writes(request.success)
    _check_writes(request.failure)
    return commands.txn(*parts)


async def execute(send: Callable[[bytes], Awaitable[Outcome]], command: bytes) -> Outcome:
    """Send a transaction and return its outcome. Raises RequestError.

    It is first sent as an ordinary transaction, which is faster but has lower size limits than `TXN_WIDE`. Whether it
    exceeds them depends on the data. A rejection changes nothing, so it is then retried as `TXN_WIDE`.
    """
    outcome = await send(command)
    if outcome.status == Status.TOO_LARGE and command[1] != Op.TXN_WIDE:
        outcome = await send(command[:1] + bytes((Op.TXN_WIDE,)) + command[2:])
    return raise_for_status(outcome)


def _count_parts(request: pb.TxnRequest, operations_max: int) -> int:
    """Count a transaction's compares and operations, including nested ones. Raises InvalidRequest if too many."""
    lengths = len(request.compare), len(request.success), len(request.failure)
    if max(lengths) > operations_max:
        raise InvalidRequest(
            "a txn branch has more operations than transport.etcd.txn_operations_max", code="txn_too_large"
        )

    # As in etcd, a nested transaction gets what the longest list of this one leaves of the limit.
    nested_operations_max = operations_max - max(lengths)
    total = sum(lengths)
    for operation in (*request.success, *request.failure):
        if operation.HasField("request_txn"):
            total += _count_parts(operation.request_txn, nested_operations_max)
        if total > WIDE_PARTS_MAX:
            raise InvalidRequest(
                f"a transaction may have at most {WIDE_PARTS_MAX} compares and operations", code="txn_too_large"
            )

    return total


def parts_of(request: pb.TxnRequest) -> tuple[list[Compare], list[Operation], list[Operation]]:
    compares = [made for each in request.compare for made in _translate_compare(each)]
    return compares, [*map(_translate_operation, request.success)], [*map(_translate_operation, request.failure)]


def _translate_compare(compare: pb.Compare) -> list[Compare]:
    """Translate one of etcd's compares to a list of RaftKV's, all of which must hold."""
    if compare.target not in _TARGETS or compare.result not in _OPERATORS:
        raise InvalidRequest("a compare has an unknown target or result", code="bad_compare")
    key, end = _bounds(compare.key, compare.range_end)
    target, operand_field = _TARGETS[compare.target]
    operator = _OPERATORS[compare.result]
    operand = getattr(compare, operand_field)
    if target != Target.VALUE and operand < 0:
        # RaftKV refuses negative operands. No revision, version or lease is negative, so the result is known.
        is_always_true = operator in (Operator.GREATER, Operator.NOT_EQUAL)
        if is_always_true:
            return []
        always_false = commands.compare(key, target, Operator.LESS, 0, end=end)
        return [always_false]

    translated = commands.compare(key, target, operator, operand, end=end)
    if target == Target.VALUE and operator == Operator.NOT_EQUAL and end is None:
        # In etcd, this compare is false for a missing key.
        key_exists = commands.compare(key, Target.VERSION, Operator.GREATER, 0)
        return [translated, key_exists]
    return [translated]


def _translate_operation(each: pb.RequestOp) -> Operation:
    match each.WhichOneof("request"):
        case "request_put":
            return put(each.request_put)
        case "request_range":
            return _translate_range(each.request_range)
        case "request_delete_range":
            return delete(each.request_delete_range)
        case "request_txn":
            return commands.op_txn(*parts_of(each.request_txn))
    raise InvalidRequest("an operation of the transaction is empty", code="key_not_found")


def put(request: pb.PutRequest) -> Operation:
    """Validate a PutRequest as etcd does, and convert it to an operation. Raises RequestError.

    With `ignore_value` or `ignore_lease`, the key keeps its current value or lease.
    """
    key = _require_key(request.key)
    value = request.value
    lease = request.lease
    if request.ignore_value and value:
        raise InvalidRequest("a put with ignore_value must have no value", code="value_provided")
    if request.ignore_lease and lease:
        raise InvalidRequest("a put with ignore_lease must have no lease", code="lease_provided")
    if lease < 0:
        raise Refused("a lease id must not be negative", code="lease_not_found")
    if not request.ignore_value and not request.ignore_lease:
        return commands.op_put(key, value, lease=lease, want_previous=request.prev_kv)

    return commands.op_put_keeping(
        key,
        None if request.ignore_value else value,
        lease=None if request.ignore_lease else lease,
        want_previous=request.prev_kv,
    )


def delete(request: pb.DeleteRangeRequest) -> Operation:
    key, end = _bounds(request.key, request.range_end)
    if end is None:
        return commands.op_delete(key, want_previous=request.prev_kv)
    return commands.op_delete_range(key, end, want_previous=request.prev_kv)


def _translate_range(request: pb.RangeRequest) -> Operation:
    """Convert a RangeRequest to an operation. The store applies the limit only if it needs no sorting or filters."""
    check_range(request)
    if _is_one_key(request):
        return commands.op_get(request.key)

    wants_first = request.limit > 0 and is_in_key_order(request) and request.sort_order != pb.RangeRequest.DESCEND
    limit = None
    if request.count_only:
        limit = 0
    elif wants_first:
        limit = request.limit

    return commands.op_range(
        *_bounds(request.key, request.range_end),
        revision=max(0, request.revision),
        limit=limit,
        keys_only=request.keys_only and request.sort_target != pb.RangeRequest.VALUE,
        count=True,
    )


def _is_one_key(request: pb.RangeRequest) -> bool:
    return is_one_key(request.key, request.range_end) and request.revision <= 0


def _bounds(key: bytes, range_end: bytes) -> tuple[bytes, bytes | None]:
    """Convert an etcd key range for a command. The end is None for a single key, and b"" if unbounded."""
    if is_one_key(key, range_end):
        return _require_key(key), None
    start, end = span_of(_require_key(key), range_end)
    return start, end or b""


def _require_key(key: bytes) -> bytes:
    if not key:
        raise InvalidRequest("the key must not be empty", code="empty_key")
    return key


def _check_writes(branch: Sequence[pb.RequestOp]) -> tuple[set[bytes], list[tuple[bytes, bytes]]]:
    """Like etcd, refuse a transaction's branch that may put a key twice, or both put and delete it.

    Returns the keys that the branch may put, and the ranges that it may delete.
    """
    own_puts, deleted_ranges, nested_txns = _sort_by_kind(branch)
    put_keys: set[bytes] = set()

    def add_puts(keys: Collection[bytes]) -> None:
        count_without_duplicates = len(put_keys) + len(keys)
        put_keys.update(keys)
        has_duplicate = len(put_keys) < count_without_duplicates
        if has_duplicate or any(start <= key < end for start, end in deleted_ranges for key in keys):
            raise InvalidRequest("a transaction must not write a key twice", code="duplicate_key")

    for nested in nested_txns:
        success_puts, success_deletes = _check_writes(nested.success)
        failure_puts, failure_deletes = _check_writes(nested.failure)
        # Only one of the two branches runs, so both may put the same key.
        add_puts(success_puts | failure_puts)
        deleted_ranges += success_deletes + failure_deletes

    if own_puts:
        add_puts(own_puts)
    return put_keys, deleted_ranges


def _sort_by_kind(
    branch: Sequence[pb.RequestOp],
) -> tuple[list[bytes], list[tuple[bytes, bytes]], list[pb.TxnRequest]]:
    """Return the keys that a branch puts, the ranges that it deletes, and its nested transactions."""
    put_keys: list[bytes] = []
    deleted_ranges: list[tuple[bytes, bytes]] = []
    nested_txns: list[pb.TxnRequest] = []
    for operation in branch:
        match operation.WhichOneof("request"):
            case "request_put":
                put_keys.append(operation.request_put.key)
            case "request_delete_range":
                deleted = operation.request_delete_range
                deleted_ranges.append((deleted.key, deleted.range_end or deleted.key + b"\0"))
            case "request_txn":
                nested_txns.append(operation.request_txn)
    return put_keys, deleted_ranges, nested_txns


# ---------------------------------------------------------------- responses


def response_to(request: pb.TxnRequest, payload: Any, header: pb.ResponseHeader) -> pb.TxnResponse:
    """Build the TxnResponse. As in etcd, operations before the first write report the previous revision."""
    succeeded, results = payload
    # If there are only puts that return nothing, all responses are the same.
    if results.count(None) == len(results):
        same = pb.ResponseOp()
        same.response_put.header.revision = header.revision
        return pb.TxnResponse(header=header, succeeded=succeeded, responses=[same] * len(results))

    response = pb.TxnResponse(header=header)
    headers: list[tuple[pb.ResponseHeader, bool]] = []
    _fill_response(response, request, payload, headers)
    first_change = next((number for number, (_header, changes) in enumerate(headers) if changes), 0)
    for number, (own, _changes) in enumerate(headers):
        own.revision = header.revision - 1 if number < first_change else header.revision
    return response


def _fill_response(
    response: pb.TxnResponse, request: pb.TxnRequest, payload: Any, headers: list[tuple[pb.ResponseHeader, bool]]
) -> None:
    """Fill an etcd transaction response from the state machine's result, `payload`.

    The caller sets the revisions afterwards. For that, each operation's header is appended to `headers`, with
    whether the operation changed the store.
    """
    response.succeeded, results = payload
    executed_branch = request.success if response.succeeded else request.failure
    for operation, result in zip(executed_branch, results, strict=True):
        operation_response = response.responses.add()
        match operation.WhichOneof("request"):
            case "request_put":
                put_response = operation_response.response_put
                if result is not None:
                    put_response.prev_kv.CopyFrom(key_value(operation.request_put.key, decode_record(result)))
                headers.append((put_response.header, True))
            case "request_delete_range":
                delete_response = operation_response.response_delete_range
                delete_response.deleted, previous_rows = result
                add_rows(delete_response.prev_kvs, decoded(previous_rows))
                headers.append((delete_response.header, delete_response.deleted > 0))
            case "request_range":
                if _is_one_key(operation.request_range):
                    rows = result
                    count = len(rows)
                else:
                    rows, _more, count = result
                fill(operation_response.response_range, operation.request_range, decoded(rows), count)
                headers.append((operation_response.response_range.header, False))
            case _:
                # etcd gives a nested transaction a header that is present but empty.
                operation_response.response_txn.header.SetInParent()
                _fill_response(operation_response.response_txn, operation.request_txn, result, headers)
