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
    if not all(each.key and _is_one_key(each) for each in gets):  # for other operations, `request_range` is empty
        return []
    for each in gets:
        check_range(each)
    return gets


def command_of(request: pb.TxnRequest, operations_max: int) -> bytes:
    """Validate a TxnRequest and encode it as a command. Raises InvalidRequest.

    Nested transactions share `operations_max` with the enclosing ones.
    """
    _count(request, operations_max)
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


def _count(request: pb.TxnRequest, operations_max: int) -> int:
    """Count a transaction's compares and operations, including nested ones. Raises InvalidRequest if too many."""
    lengths = len(request.compare), len(request.success), len(request.failure)
    if max(lengths) > operations_max:
        raise InvalidRequest(
            "a txn branch has more operations than transport.etcd.txn_operations_max", code="txn_too_large"
        )

    total = sum(lengths)
    for each in (*request.success, *request.failure):
        if each.HasField("request_txn"):
            total += _count(each.request_txn, operations_max - max(lengths))
        if total > WIDE_PARTS_MAX:
            raise InvalidRequest(
                f"a transaction may have at most {WIDE_PARTS_MAX} compares and operations", code="txn_too_large"
            )

    return total


def parts_of(request: pb.TxnRequest) -> tuple[list[Compare], list[Operation], list[Operation]]:
    compares = [made for each in request.compare for made in _compares(each)]
    return compares, [*map(_operation, request.success)], [*map(_operation, request.failure)]


def _compares(compare: pb.Compare) -> list[Compare]:
    """Translate one of etcd's compares to RaftKV's: none if it is always true, and two if it needs them."""
    if compare.target not in _TARGETS or compare.result not in _OPERATORS:
        raise InvalidRequest("a compare has an unknown target or result", code="bad_compare")
    key, end = _bounds(compare.key, compare.range_end)
    target, field = _TARGETS[compare.target]
    operator = _OPERATORS[compare.result]
    operand = getattr(compare, field)
    if target != Target.VALUE and operand < 0:  # every key's number is greater
        if operator in (Operator.GREATER, Operator.NOT_EQUAL):
            return []
        operator = Operator.LESS
        operand = 0

    made = [commands.compare(key, target, operator, operand, end=end)]
    if (target, operator, end) == (Target.VALUE, Operator.NOT_EQUAL, None):  # for etcd, a missing key fails it too
        made.append(commands.compare(key, Target.VERSION, Operator.GREATER, 0))
    return made


def _operation(each: pb.RequestOp) -> Operation:
    match each.WhichOneof("request"):
        case "request_put":
            return put(each.request_put)
        case "request_range":
            return _range(each.request_range)
        case "request_delete_range":
            return delete(each.request_delete_range)
        case "request_txn":
            return commands.op_txn(*parts_of(each.request_txn))
    raise InvalidRequest("an operation of the transaction is empty", code="key_not_found")


def put(request: pb.PutRequest) -> Operation:
    """Validate a PutRequest as etcd does, and convert it to an operation. Raises RequestError."""
    key = _key(request.key)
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


def _range(request: pb.RangeRequest) -> Operation:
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
        return _key(key), None
    start, end = span_of(_key(key), range_end)
    return start, end or b""


def _key(key: bytes) -> bytes:
    if not key:
        raise InvalidRequest("the key must not be empty", code="empty_key")
    return key


def _check_writes(branch: Sequence[pb.RequestOp]) -> tuple[set[bytes], list[tuple[bytes, bytes]]]:
    """Refuse a branch that may put a key twice, or put and delete it. Return the keys that it may put, and the ranges
    that it may delete."""
    puts: list[bytes] = []
    deletes: list[tuple[bytes, bytes]] = []
    nested: list[pb.TxnRequest] = []
    for each in branch:
        match each.WhichOneof("request"):
            case "request_put":
                puts.append(each.request_put.key)
            case "request_delete_range":
                deleted = each.request_delete_range
                deletes.append((deleted.key, deleted.range_end or deleted.key + b"\0"))
            case "request_txn":
                nested.append(each.request_txn)

    claimed: set[bytes] = set()

    def claim(keys: Collection[bytes]) -> None:
        """Record keys that are put. Raises InvalidRequest if one is put twice, or also deleted."""
        expected = len(claimed) + len(keys)
        claimed.update(keys)
        if len(claimed) < expected or any(start <= key < end for start, end in deletes for key in keys):
            raise InvalidRequest("a transaction must not write a key twice", code="duplicate_key")

    for inner in nested:
        success_puts, success_deletes = _check_writes(inner.success)
        failure_puts, failure_deletes = _check_writes(inner.failure)
        claim(success_puts | failure_puts)  # only one of them runs, so both may put the same key
        deletes += success_deletes + failure_deletes

    if puts:
        claim(puts)
    return claimed, deletes


# ---------------------------------------------------------------- responses


def response_to(request: pb.TxnRequest, payload: Any, header: pb.ResponseHeader) -> pb.TxnResponse:
    """Build the TxnResponse. As in etcd, operations before the first write report the previous revision."""
    succeeded, results = payload
    if results.count(None) == len(results):  # only puts that return nothing, whose responses are all the same
        same = pb.ResponseOp()
        same.response_put.header.revision = header.revision
        return pb.TxnResponse(header=header, succeeded=succeeded, responses=[same] * len(results))

    response = pb.TxnResponse(header=header)
    steps: list[tuple[pb.ResponseHeader, bool]] = []
    _answer(response, request, payload, steps)
    first_change = next((number for number, (_header, changes) in enumerate(steps) if changes), 0)
    for number, (own, _changes) in enumerate(steps):
        own.revision = header.revision - 1 if number < first_change else header.revision
    return response


def _answer(
    response: pb.TxnResponse, request: pb.TxnRequest, payload: Any, steps: list[tuple[pb.ResponseHeader, bool]]
) -> None:
    """Fill an etcd transaction response from the state machine's result.

    Append each operation's header to `steps`, with a flag for whether the operation changed the store.
    """
    response.succeeded, results = payload
    for each, result in zip(request.success if response.succeeded else request.failure, results, strict=True):
        answer = response.responses.add()
        match each.WhichOneof("request"):
            case "request_put":
                if result is not None:
                    answer.response_put.prev_kv.CopyFrom(key_value(each.request_put.key, decode_record(result)))
                steps.append((answer.response_put.header, True))
            case "request_delete_range":
                answer.response_delete_range.deleted, rows = result
                add_rows(answer.response_delete_range.prev_kvs, decoded(rows))
                steps.append((answer.response_delete_range.header, answer.response_delete_range.deleted > 0))
            case "request_range":
                rows, _more, count = (result, False, len(result)) if _is_one_key(each.request_range) else result
                fill(answer.response_range, each.request_range, decoded(rows), count)
                steps.append((answer.response_range.header, False))
            case _:
                answer.response_txn.header.SetInParent()  # etcd leaves it empty
                _answer(answer.response_txn, each.request_txn, result, steps)
