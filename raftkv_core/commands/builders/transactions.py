"""Builds transactions from their conditions and operations."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import repeat
from typing import Any

from msgspec.structs import astuple

from raftkv_core.commands.builders.encoding import encode_command
from raftkv_core.commands.builders.keys import put_operation
from raftkv_core.commands.opcodes import Op, Operator, Target
from raftkv_core.commands.plain_puts import are_plain, is_plain_put
from raftkv_core.commands.safe_repr import safe_repr
from raftkv_core.commands.typed.base import TypedCompare, TypedOperation
from raftkv_core.commands.typed.keys import (
    Add,
    Delete,
    DeleteRange,
    Get,
    GetRange,
    PutKeeping,
)
from raftkv_core.commands.typed.transactions import LeasedTxn, Txn, WideTxn, check_lists
from raftkv_core.errors import InvalidRequest

__all__ = [
    "Compare",
    "Operation",
    "compare",
    "op_add",
    "op_delete",
    "op_delete_range",
    "op_get",
    "op_put",
    "op_put_keeping",
    "op_puts",
    "op_range",
    "op_txn",
    "txn",
]


class Compare(tuple[Any, ...]):
    """A validated transaction condition, as returned by `compare`."""

    __slots__ = ()


class Operation(tuple[Any, ...]):
    """A validated transaction operation, as returned by the `op_…` functions."""

    __slots__ = ()


def compare(
    key: bytes, target: Target, operator: Operator, operand: int | bytes, *, end: bytes | None = None
) -> Compare:
    """Build a transaction condition.

    For a missing key, revisions, version and lease are 0, and a value comparison holds only with NOT_EQUAL.

    With `end`, the condition must hold for every key in [key, end), where b"" means no upper bound, and the
    transaction becomes a `WideTxn`. In an empty range all numeric targets are 0, and no value comparison holds.
    """
    for given, kind in ((target, Target), (operator, Operator)):
        if not isinstance(given, kind):
            raise kind.refusal(safe_repr(given))
    TypedCompare(key, int(target), int(operator), operand, end).check()
    return Compare((key, int(target), int(operator), operand, *(() if end is None else (end,))))


def _operation(operation: TypedOperation) -> Operation:
    operation.check()
    return Operation((int(operation.op), *astuple(operation)))


def op_put(
    key: bytes,
    value: bytes,
    *,
    lease: int = 0,
    ttl_ms: int = 0,
    attributes: Mapping[str, str] | None = None,
    want_previous: bool = False,
) -> Operation:
    """Build a put operation for a transaction; the arguments are those of `put`.

    If the transaction has an idempotency key, `ttl_ms` also requires a `lease` from a `LeaseIdGenerator` for that
    key.
    """
    if ttl_ms == 0 and is_plain_put(key, value, lease, attributes, want_previous):
        return Operation((1, key, value, 0, None, False))
    return _operation(put_operation(key, value, lease, ttl_ms, attributes, want_previous))


def op_puts(keys: Sequence[bytes], values: Sequence[bytes]) -> list[Operation]:
    """Build an `op_put` for each key and its value."""
    if not are_plain(keys, values):
        return [*map(op_put, keys, values)]  # handles large keys and values, and raises for invalid ones
    return [*map(Operation, zip(repeat(1), keys, values, repeat(0), repeat(None), repeat(False)))]


def op_add(key: bytes, delta: int) -> Operation:
    """Build a counter increment for a transaction; the arguments are those of `add`."""
    return _operation(Add(key, delta))


def op_delete(key: bytes, end: bytes | None = None, *, want_previous: bool = False) -> Operation:
    """Build a delete operation for a transaction; the arguments are those of `delete`."""
    return _operation(Delete(key, end, want_previous))


def op_get(key: bytes, end: bytes | None = None, *, limit: int = 0) -> Operation:
    """Build a read inside a transaction. A `limit` of 0 means as many keys as a command may touch."""
    return _operation(Get(key, end, limit))


def op_range(
    key: bytes,
    end: bytes | None = None,
    *,
    revision: int = 0,
    limit: int | None = None,
    keys_only: bool = False,
    count: bool = False,
) -> Operation:
    """Build an etcd-style range read for a transaction, which makes the transaction a `WideTxn`.

    Reads the first `limit` keys (None: all) at `revision` (0: the current state, including earlier operations of the
    transaction). `count` also counts the whole range. The range may be empty or inverted.
    """
    return _operation(GetRange(key, end, revision, limit, keys_only, count))


def op_delete_range(key: bytes, end: bytes, *, want_previous: bool = False) -> Operation:
    """Build a range delete of up to `WIDE_KEYS_MAX` keys, for a `WideTxn`. The range may be empty or inverted."""
    return _operation(DeleteRange(key, end, want_previous))


def op_put_keeping(key: bytes, value: bytes | None, *, lease: int | None, want_previous: bool = False) -> Operation:
    """Build a put that keeps an existing key's value or lease, like etcd's `ignore_value` and `ignore_lease`.

    `value=None` keeps the value and attributes; `lease=None` keeps the lease. The transaction becomes a `WideTxn`.
    """
    return _operation(PutKeeping(key, value, lease, want_previous))


def op_txn(compares: Sequence[Compare], then: Sequence[Operation], otherwise: Sequence[Operation] = ()) -> Operation:
    """Build a nested transaction. Its compares see the keys as they were before the outermost transaction."""
    _check_txn_parts(compares, then, otherwise)
    return Operation((int(Op.TXN_WIDE), tuple(compares), tuple(then), tuple(otherwise)))


def _check_txn_parts(compares: Sequence[Compare], then: Sequence[Operation], otherwise: Sequence[Operation]) -> None:
    check_lists((compares, then, otherwise))
    for part, kind in ((compares, Compare), (then, Operation), (otherwise, Operation)):
        if not {kind}.issuperset(map(type, part)):
            raise InvalidRequest("a transaction's parts must come from compare() and op_…()", code="bad_txn")


def txn(
    compares: Sequence[Compare],
    then: Sequence[Operation],
    otherwise: Sequence[Operation] = (),
    *,
    idempotency_key: bytes | None = None,
    is_strict: bool = False,
) -> bytes:
    """Build a transaction that runs `then` if all compares hold, else `otherwise`, atomically in one revision.

    The encoding uses the oldest opcode that can express the transaction. A `WideTxn` (nesting, large ranges) is
    refused until all members can read it. With `is_strict`, a compare of `MOD` must also hold for the revision of
    each deletion in its range, and for the compacted revision, up to which deletions are unknown. A strict
    transaction upgrades the store to data format version 5.
    """
    _check_txn_parts(compares, then, otherwise)
    used_opcodes = {operation[0] for operation in (*then, *otherwise)}
    # A compare of one key has four fields; a fifth, the end of a range, needs a `WideTxn`.
    if not is_strict and used_opcodes <= LeasedTxn.allowed and max(map(len, compares), default=4) == 4:
        op = Op.TXN if used_opcodes <= Txn.allowed else Op.TXN_LEASED
        return encode_command(op, idempotency_key, compares, then, otherwise)
    WideTxn.parse((compares, then, otherwise))  # enforces the limits across all nesting levels
    return encode_command(Op.TXN_STRICT if is_strict else Op.TXN_WIDE, idempotency_key, compares, then, otherwise)
