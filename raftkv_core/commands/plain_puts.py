"""Recognises plain puts: those that set a short key to a value of ordinary size, and do nothing else.

Nearly all commands are plain puts, so building, checking and applying them has fast paths. Each function here accepts
only what the typed operations accept, and tests verify that.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, Final, Literal

from msgspec import Meta, MsgspecError
from msgspec.msgpack import Decoder

from raftkv_core import limits
from raftkv_core.commands.opcodes import Op, Operator, Target
from raftkv_core.commands.sequence_numbers import INNER_OFFSET

__all__ = [
    "are_plain",
    "columns_of_plain_puts",
    "decode_conditional_put",
    "decode_put",
    "decode_sequenced_put",
    "is_plain_put",
]

_KEY_BYTES_MAX: Final = limits.KEY_BYTES_MAX
_VALUE_BYTES_MAX: Final = limits.VALUE_BYTES_MAX
"""The base size limits, which every store accepts."""
_ARRAYS: Final = {list, tuple}
_PUT_HEAD: Final = bytes((0x97, Op.PUT))
"""An array of seven elements: PUT, an idempotency key or nil, and its arguments."""
_PLAIN_PUT_HEAD: Final = _PUT_HEAD + b"\xc0"
_INNER_END: Final = INNER_OFFSET + len(_PUT_HEAD)
_TXN_HEAD: Final = bytes((0x95, Op.TXN, 0xC0, 0x91))
"""A transaction with one compare, and without an idempotency key."""
_CONDITIONAL_PUT: Final = (Target.MOD, Operator.EQUAL, Op.PUT, False)

_IdempotencyKey = Annotated[bytes, Meta(max_length=limits.IDEMPOTENCY_KEY_BYTES_MAX)]
_Key = Annotated[bytes, Meta(min_length=1, max_length=_KEY_BYTES_MAX)]
_Value = Annotated[bytes, Meta(max_length=_VALUE_BYTES_MAX)]
_plain_put: Final = Decoder(tuple[int, None, _Key, _Value, Literal[0], None, bool]).decode
_sequenced_put: Final = Decoder(tuple[int, tuple[int, _IdempotencyKey, _Key, _Value, Literal[0], None, bool]]).decode
_Compares = tuple[tuple[_Key, int, int, Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]]]
_Puts = tuple[tuple[int, _Key, _Value, Literal[0], None, bool]]
_Gets = Annotated[list[tuple[int, _Key, None, Literal[0]]], Meta(max_length=1)]
_conditional_put: Final = Decoder(tuple[int, None, _Compares, _Puts, _Gets]).decode


def is_plain_put(key: bytes, value: bytes, lease: int, attributes: Any, want_previous: bool) -> bool:
    """Return whether a put has valid arguments and only sets the key, as nearly all puts do. One quick expression,
    because it runs for each put that is built or applied."""
    return (
        type(key) is bytes
        and type(value) is bytes
        and want_previous is False
        and attributes is None
        and type(lease) is int
        and not lease
        and 0 < len(key) <= _KEY_BYTES_MAX
        and len(value) <= _VALUE_BYTES_MAX
    )


def decode_put(data: bytes) -> tuple[bytes, bytes] | None:
    """Fast path: return the key and value if the command is a valid put without options; otherwise None."""
    if data[:3] != _PLAIN_PUT_HEAD:
        return None
    try:
        _op, _idempotency_key, key, value, _lease, _attributes, want_previous = _plain_put(data)
    except MsgspecError:
        return None
    return None if want_previous else (key, value)


def decode_sequenced_put(data: bytes) -> tuple[bytes, bytes, bytes] | None:
    """Fast path: return (idempotency key, key, value) of a simple put with a sequence number; otherwise None."""
    if data[INNER_OFFSET:_INNER_END] != _PUT_HEAD:
        return None
    try:
        _op, (_put, idempotency_key, key, value, _lease, _attributes, want_previous) = _sequenced_put(data)
    except MsgspecError:
        return None
    return None if want_previous else (idempotency_key, key, value)


def decode_conditional_put(data: bytes) -> tuple[bytes, bytes, int] | None:
    """Fast path: return key, value and expected revision of a Kubernetes-style compare-and-swap; otherwise None.

    The transaction must compare the key's mod revision, do one put without options on success, and at most one get on
    failure.
    """
    if data[:4] != _TXN_HEAD:
        return None
    try:
        _op, _none, ((compared_key, target, operator, revision),), (put,), gets = _conditional_put(data)
    except MsgspecError:
        return None
    op, key, value, _lease, _attributes, want_previous = put
    is_plain = (target, operator, op, want_previous) == _CONDITIONAL_PUT and (not gets or gets[0][0] == Op.GET)
    return (key, value, revision) if is_plain and compared_key == key else None


def columns_of_plain_puts(operations: Sequence[Any]) -> tuple[Sequence[bytes], Sequence[bytes]] | None:
    """Return (keys, values) if a transaction branch consists only of valid puts without options; otherwise None.

    Validating the puts in bulk takes a fifth of the time.
    """
    # A put is an array of the six fields that are unpacked below.
    if set(map(type, operations)) - _ARRAYS or set(map(len, operations)) != {6}:
        return None
    ops, keys, values, leases, attributes, wants = zip(*operations, strict=True)
    is_plain = (
        set(map(type, ops)) == set(map(type, leases)) == {int}
        and set(ops) == {Op.PUT}
        and not any(leases)
        and set(map(type, attributes)) == {type(None)}
        and set(map(type, wants)) == {bool}
        and not any(wants)
        and are_plain(keys, values)
    )
    return (keys, values) if is_plain else None


def are_plain(keys: Sequence[Any], values: Sequence[Any]) -> bool:
    """Return whether all keys and values are bytes within the base size limits; False if there are none."""
    return (
        set(map(type, keys)) == set(map(type, values)) == {bytes}
        and 0 < min(map(len, keys)) <= max(map(len, keys)) <= _KEY_BYTES_MAX
        and max(map(len, values)) <= _VALUE_BYTES_MAX
    )
