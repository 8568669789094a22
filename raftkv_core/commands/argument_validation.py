"""Validates the arguments that several operations share: first the type, then the limits.

All checks accept any input, raise only InvalidRequest, and do not depend on the configuration.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgpack

from raftkv_core import limits
from raftkv_core.commands.safe_repr import safe_repr
from raftkv_core.errors import InvalidRequest

__all__ = [
    "check_attributes",
    "check_bound",
    "check_digests",
    "check_flag",
    "check_id",
    "check_idempotency_key",
    "check_key",
    "check_key_or_range",
    "check_lease",
    "check_node_id",
    "check_number",
    "check_range",
    "check_ttl",
    "check_value",
    "check_wide_key_or_range",
    "key_length_of",
]

_U63: Final = 1 << 63
_U64: Final = 1 << 64
_pack = msgpack.Packer(use_bin_type=True, autoreset=True).pack


def check_idempotency_key(key: bytes | None) -> None:
    if key is None:
        return
    if type(key) is not bytes:
        raise _not_bytes("an idempotency key", key)
    if not 1 <= len(key) <= limits.IDEMPOTENCY_KEY_BYTES_MAX:
        raise InvalidRequest(
            f"an idempotency key must have 1 to {limits.IDEMPOTENCY_KEY_BYTES_MAX} bytes, not {len(key)}",
            code="bad_idempotency_key",
        )


def check_key(key: bytes) -> None:
    """Raise InvalidRequest unless `key` is 1 to 4,096 bytes."""
    if type(key) is not bytes or not 1 <= len(key) <= limits.LONG_KEY_BYTES_MAX:
        if type(key) is not bytes:
            raise _not_bytes("a key", key)
        if not key:
            raise InvalidRequest("a key must not be empty", code="empty_key")
        raise InvalidRequest(
            f"the key has {len(key)} bytes; the longest allowed has {limits.LONG_KEY_BYTES_MAX}",
            code="key_too_long",
        )


def check_range(key: bytes, end: bytes | None) -> None:
    """Raise InvalidRequest unless `key` and the exclusive `end` form a key range that is not empty.

    b"" leaves its side of the range open, and so does an `end` of None.
    """
    bounds = [key] if end is None else [key, end]
    for bound in bounds:
        if type(bound) is not bytes:
            raise _not_bytes("a range bound", bound)
        if len(bound) > limits.LONG_KEY_BYTES_MAX:
            raise InvalidRequest(
                f"a range bound has {len(bound)} bytes; the longest allowed has {limits.LONG_KEY_BYTES_MAX}",
                code="key_too_long",
            )
    if end and end <= key:
        raise InvalidRequest("the range ends at or before its start", code="empty_range")


def check_bound(bound: bytes) -> None:
    """Raise InvalidRequest unless `bound` is a valid range bound for a read or a `WideTxn`.

    The longest key may be followed by a zero byte, which gives the first bound above it.
    """
    if type(bound) is not bytes:
        raise _not_bytes("a range bound", bound)
    if bound[limits.LONG_KEY_BYTES_MAX :] not in (b"", b"\0"):
        raise InvalidRequest(
            f"a range bound has {len(bound)} bytes; the longest allowed has {limits.LONG_KEY_BYTES_MAX}",
            code="key_too_long",
        )


def check_wide_key_or_range(key: bytes, end: bytes | None) -> None:
    """Validate a key, or with `end` the bounds of a range that may be empty. Raises InvalidRequest."""
    if end is None:
        check_key(key)
    else:
        check_bound(key)
        check_bound(end)


def check_key_or_range(key: bytes, end: bytes | None) -> None:
    """Validate a key, or with `end` a key range. Raises InvalidRequest."""
    if end is None:
        check_key(key)
    else:
        check_range(key, end)


def _not_bytes(what: str, value: object) -> InvalidRequest:
    return InvalidRequest(f"{what} must be bytes, not {safe_repr(value)}", code="bad_type")


def check_value(value: bytes) -> None:
    if type(value) is not bytes:
        raise _not_bytes("a value", value)
    if len(value) > limits.LARGE_VALUE_BYTES_MAX:
        raise InvalidRequest(
            f"the value has {len(value)} bytes; the largest allowed has {limits.LARGE_VALUE_BYTES_MAX}",
            code="value_too_large",
        )


def check_attributes(attributes: dict[str, str] | None) -> None:
    """Raise InvalidRequest unless a key's attributes (its metadata) are None, or a small dict of strings."""
    if attributes is None:
        return
    if type(attributes) is not dict or not all(
        type(name) is str and type(text) is str for name, text in attributes.items()
    ):
        raise InvalidRequest("attributes must map strings to strings", code="bad_attributes")

    try:
        size = len(_pack(attributes))
    except ValueError as error:
        # msgpack refuses unpaired UTF-16 surrogates, and too many entries.
        raise InvalidRequest(f"the attributes cannot be encoded: {error}", code="bad_attributes") from error

    if size > limits.ATTRIBUTES_BYTES_MAX:
        raise InvalidRequest(
            f"the attributes have more than {limits.ATTRIBUTES_BYTES_MAX} bytes", code="attributes_too_large"
        )


def check_number(what: str, number: int, code: str, *, minimum: int = 0, maximum: int = _U63 - 1) -> None:
    if type(number) is not int or not minimum <= number <= maximum:
        bounds = "0 and 2^63 - 1" if (minimum, maximum) == (0, _U63 - 1) else f"{minimum} and {maximum}"
        raise InvalidRequest(f"{what} must be an integer between {bounds}, not {safe_repr(number)}", code=code)


def check_flag(what: str, flag: bool) -> None:
    if type(flag) is not bool:
        raise InvalidRequest(f"{what} must be true or false, not {safe_repr(flag)}", code="bad_type")


def check_node_id(node_id: str) -> None:
    try:
        length = len(node_id.encode()) if type(node_id) is str else 0
    except UnicodeEncodeError:
        length = 0
    if not 1 <= length <= limits.NODE_ID_BYTES_MAX:
        raise InvalidRequest(
            f"a node id must be a string of 1 to {limits.NODE_ID_BYTES_MAX} bytes, not {safe_repr(node_id)}",
            code="bad_node_id",
        )


def check_digests(digests: Sequence[int], code: str) -> None:
    if type(digests) not in (list, tuple) or len(digests) != 2:
        raise InvalidRequest(f"expected a pair of store checksums, not {safe_repr(digests)}", code=code)
    for digest in digests:
        if type(digest) is not int or not 0 <= digest < _U64:
            raise InvalidRequest(f"a digest must be an unsigned 64-bit number, not {safe_repr(digest)}", code=code)


def check_id(what: str, identity: bytes) -> None:
    if type(identity) is not bytes or len(identity) != 16:
        raise InvalidRequest(f"{what} must have 16 bytes, not {safe_repr(identity)}", code="bad_id")


def check_lease(lease: int) -> None:
    check_number("a lease's id", lease, "bad_lease", minimum=1)


def check_ttl(ttl_ms: int, *, minimum: int = 1) -> None:
    check_number(
        "a time to live in milliseconds", ttl_ms, "bad_ttl", minimum=minimum, maximum=limits.LEASE_TTL_MS_MAX
    )


def key_length_of(key: bytes, end: bytes | None) -> int:
    """Return the key size limit that a validated key or range needs, ignoring a bound's trailing zero byte."""
    return len(key) if end is None else max(len(key.removesuffix(b"\0")), len(end.removesuffix(b"\0")))
