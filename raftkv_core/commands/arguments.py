"""Checks the arguments of commands: first each argument's type, then its limits. There is one function per operation.

The builders in `commands` use these checks before a proposal, and `decode` uses them for incoming bytes. So apply
never refuses a command made here as malformed. All checks accept any input, raise only InvalidRequest, and do not
depend on the configuration.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Annotated, Any, Final, Literal

import msgpack
from msgspec import Meta, MsgspecError
from msgspec.msgpack import Decoder

from raftkv_core import limits
from raftkv_core.commands.cluster_settings import SETTINGS, check_settings
from raftkv_core.commands.operations import Base, Op, Operator, Target
from raftkv_core.commands.rules import (
    check_name_add,
    check_name_add_exchanged,
    check_name_limit,
    check_name_remove,
    check_origin,
)
from raftkv_core.commands.safe_repr import safe_repr
from raftkv_core.commands.sequence_numbers import INNER_OFFSET
from raftkv_core.errors import InvalidRequest

__all__ = [
    "OPERATIONS",
    "OPERATIONS_LEASED",
    "OPERATIONS_WIDE",
    "are_plain",
    "check_arguments",
    "check_bound",
    "check_compare",
    "check_idempotency_key",
    "check_key",
    "check_operation",
    "check_part",
    "check_range",
    "check_wide",
    "decode_put",
    "decode_sequenced_put",
    "is_plain_put",
    "plain_puts",
]

_U63: Final = 1 << 63
_U64: Final = 1 << 64
_ARRAYS: Final = {list, tuple}
_INTEGERS: Final = {int, Op}
BULK_OPERATIONS_MIN: Final = 8
"""Number of operations from which checking all at once is faster."""
_KEY_BYTES_MAX: Final = limits.KEY_BYTES_MAX
_VALUE_BYTES_MAX: Final = limits.VALUE_BYTES_MAX
"""Limits of plain puts, which every store takes."""
_URLS_MAX: Final = 16
_URL_LENGTH_MAX: Final = 512
_PUT_HEAD: Final = bytes((0x97, Op.PUT))
"""An array of seven elements: PUT, an idempotency key or nil, and its arguments."""
_PLAIN_PUT_HEAD: Final = _PUT_HEAD + b"\xc0"
_INNER_END: Final = INNER_OFFSET + len(_PUT_HEAD)

_Name = Annotated[bytes, Meta(max_length=limits.IDEMPOTENCY_KEY_BYTES_MAX)]
_Key = Annotated[bytes, Meta(min_length=1, max_length=_KEY_BYTES_MAX)]
_Value = Annotated[bytes, Meta(max_length=_VALUE_BYTES_MAX)]
_plain_put: Final = Decoder(tuple[int, None, _Key, _Value, Literal[0], None, bool]).decode
_sequenced_put: Final = Decoder(tuple[int, tuple[int, _Name, _Key, _Value, Literal[0], None, bool]]).decode
_pack = msgpack.Packer(use_bin_type=True, autoreset=True).pack


def check_arguments(op: int, arguments: Sequence[Any]) -> None:
    """Raise InvalidRequest unless `arguments` are valid for a command with `op`."""
    found = _COMMANDS.get(op)
    if found is None:
        raise InvalidRequest(f"there is no operation {safe_repr(op)}", code="malformed")
    count, rule = found
    if len(arguments) != count:
        raise _miscounted(op, count, arguments)
    rule(*arguments)


def check_operation(operation: Any, known: Mapping[int, _Rule]) -> None:
    """Check one operation of a transaction. `known` contains the operations that the transaction may have."""
    if not isinstance(operation, list | tuple) or not operation or type(operation[0]) not in _INTEGERS:
        raise InvalidRequest("an operation of a transaction is an array that begins with an integer", code="bad_txn")
    op, *arguments = operation
    found = known.get(op)
    if found is None:
        raise InvalidRequest(f"a transaction has no operation {safe_repr(op)}", code="bad_txn")
    count, rule = found
    if len(arguments) != count:
        raise _miscounted(op, count, arguments)
    rule(*arguments)


def _miscounted(op: int, count: int, arguments: Sequence[Any]) -> InvalidRequest:
    return InvalidRequest(f"operation {op} takes {count} arguments, not {len(arguments)}", code="malformed")


# -------------------------------------------------------------------- single arguments


def check_idempotency_key(key: bytes | None) -> None:
    if key is None:
        return
    if type(key) is not bytes:
        raise _not_bytes("an idempotency key", key)
    if not 1 <= len(key) <= limits.IDEMPOTENCY_KEY_BYTES_MAX:
        raise InvalidRequest(
            f"an idempotency key has 1 to {limits.IDEMPOTENCY_KEY_BYTES_MAX} bytes, not {len(key)}",
            code="bad_idempotency_key",
        )


def check_key(key: bytes) -> None:
    """Raise InvalidRequest unless `key` is 1 to 4,096 bytes."""
    if type(key) is not bytes or not 1 <= len(key) <= limits.LONG_KEY_BYTES_MAX:
        if type(key) is not bytes:
            raise _not_bytes("a key", key)
        if not key:
            raise InvalidRequest("a key has at least one byte", code="empty_key")
        raise InvalidRequest(
            f"the key has {len(key)} bytes; the longest allowed has {limits.LONG_KEY_BYTES_MAX}",
            code="key_too_long",
        )


def check_range(key: bytes, end: bytes | None) -> None:
    """Raise InvalidRequest unless the bounds form a range. b"" as the start means the first key, b"" as the end the
    last one."""
    for bound in (key, b"" if end is None else end):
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
    """Raise InvalidRequest unless `bound` may begin or end a range for a read or a wide transaction. The longest key
    may be followed by a zero byte, which gives the first bound above it."""
    if type(bound) is not bytes:
        raise _not_bytes("a range bound", bound)
    if bound[limits.LONG_KEY_BYTES_MAX :] not in (b"", b"\0"):
        raise InvalidRequest(
            f"a range bound has {len(bound)} bytes; the longest allowed has {limits.LONG_KEY_BYTES_MAX}",
            code="key_too_long",
        )


def _wide_place(key: bytes, end: bytes | None) -> None:
    """Check a single key, or a range that may be empty."""
    if end is None:
        check_key(key)
    else:
        check_bound(key)
        check_bound(end)


def _place(key: bytes, end: bytes | None) -> None:
    """Check a single key or a range."""
    if end is None:
        check_key(key)
    else:
        check_range(key, end)


def _not_bytes(what: str, value: object) -> InvalidRequest:
    return InvalidRequest(f"{what} is bytes, not {safe_repr(value)}", code="bad_type")


def _value(value: bytes) -> None:
    if type(value) is not bytes:
        raise _not_bytes("a value", value)
    if len(value) > limits.LARGE_VALUE_BYTES_MAX:
        raise InvalidRequest(
            f"the value has {len(value)} bytes; the largest allowed has {limits.LARGE_VALUE_BYTES_MAX}",
            code="value_too_large",
        )


def _attributes(attributes: dict[str, str] | None) -> None:
    if attributes is None:
        return
    if type(attributes) is not dict or not all(
        type(name) is str and type(text) is str for name, text in attributes.items()
    ):
        raise InvalidRequest("attributes are a map of text to text", code="bad_attributes")
    try:
        size = len(_pack(attributes))
    except ValueError as error:  # unpaired UTF-16 surrogates, or too many entries
        raise InvalidRequest(f"the attributes cannot be encoded: {error}", code="bad_attributes") from error
    if size > limits.ATTRIBUTES_BYTES_MAX:
        raise InvalidRequest(
            f"the attributes have more than {limits.ATTRIBUTES_BYTES_MAX} bytes", code="attributes_too_large"
        )


def _number(what: str, number: int, code: str, *, minimum: int = 0, maximum: int = _U63 - 1) -> None:
    if type(number) is not int or not minimum <= number <= maximum:
        bounds = "0 and 2^63 - 1" if (minimum, maximum) == (0, _U63 - 1) else f"{minimum} and {maximum}"
        raise InvalidRequest(f"{what} is an integer between {bounds}, not {safe_repr(number)}", code=code)


def _flag(what: str, flag: bool) -> None:
    if type(flag) is not bool:
        raise InvalidRequest(f"{what} is true or false, not {safe_repr(flag)}", code="bad_type")


def _node_id(node_id: str) -> None:
    try:
        length = len(node_id.encode()) if type(node_id) is str else 0
    except UnicodeEncodeError:
        length = 0
    if not 1 <= length <= limits.NODE_ID_BYTES_MAX:
        raise InvalidRequest(
            f"a node id is text of 1 to {limits.NODE_ID_BYTES_MAX} bytes, not {safe_repr(node_id)}",
            code="bad_node_id",
        )


def _digests(digests: Sequence[int], code: str) -> None:
    if type(digests) not in (list, tuple) or len(digests) != 2:
        raise InvalidRequest(f"two digests are compared, not {safe_repr(digests)}", code=code)
    for digest in digests:
        if type(digest) is not int or not 0 <= digest < _U64:
            raise InvalidRequest(f"a digest is an unsigned 64-bit number, not {safe_repr(digest)}", code=code)


def _identity(what: str, identity: bytes) -> None:
    if type(identity) is not bytes or len(identity) != 16:
        raise InvalidRequest(f"{what} has 16 bytes, not {safe_repr(identity)}", code="bad_id")


def _lease(lease: int) -> None:
    _number("a lease's id", lease, "bad_lease", minimum=1)


def _ttl(ttl_ms: int, *, minimum: int = 1) -> None:
    _number("a time to live in milliseconds", ttl_ms, "bad_ttl", minimum=minimum, maximum=limits.LEASE_TTL_MS_MAX)


# -------------------------------------------------------------------- operations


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
    """Return key and value if the command is a plain put that `decode_command` would accept; otherwise None."""
    if data[:3] != _PLAIN_PUT_HEAD:
        return None
    try:
        _op, _idempotency_key, key, value, _lease, _attributes, want = _plain_put(data)
    except MsgspecError:
        return None
    return None if want else (key, value)


def decode_sequenced_put(data: bytes) -> tuple[bytes, bytes, bytes] | None:
    """Return idempotency key, key and value of a plain put that begins with `SEQUENCED_HEAD`; otherwise None."""
    if data[INNER_OFFSET:_INNER_END] != _PUT_HEAD:
        return None
    try:
        _op, (_put, idempotency_key, key, value, _lease, _attributes, want) = _sequenced_put(data)
    except MsgspecError:
        return None
    return None if want else (idempotency_key, key, value)


def are_plain_puts(operations: Sequence[Any]) -> bool:
    """Return whether a transaction has many operations, all of them plain puts (`is_plain_put`). Checking them
    together takes a fifth of the time."""
    if (
        len(operations) < BULK_OPERATIONS_MIN
        or set(map(type, operations)) - _ARRAYS
        or set(map(len, operations)) != {6}
    ):
        return False
    ops, keys, values, leases, attributes, wants = zip(*operations, strict=True)
    return (
        not set(map(type, ops)) - _INTEGERS
        and set(ops) == {Op.PUT}
        and set(map(type, leases)) == {int}
        and not any(leases)
        and set(map(type, attributes)) == {type(None)}
        and set(map(type, wants)) == {bool}
        and not any(wants)
        and are_plain(keys, values)
    )


def are_plain(keys: Sequence[Any], values: Sequence[Any]) -> bool:
    """Return whether all of these keys and values are those of plain puts; False if there are none."""
    return (
        set(map(type, keys)) == set(map(type, values)) == {bytes}
        and 0 < min(map(len, keys)) <= max(map(len, keys)) <= _KEY_BYTES_MAX
        and max(map(len, values)) <= _VALUE_BYTES_MAX
    )


def plain_puts(operations: Sequence[Sequence[Any]]) -> tuple[Sequence[bytes], Sequence[bytes]] | None:
    """Return keys and values of a transaction's operations if `are_plain_puts` holds for them. The operations must
    have been checked."""
    if len(operations) < BULK_OPERATIONS_MIN or set(map(len, operations)) != {6}:  # only a put has six elements
        return None
    _ops, keys, values, leases, attributes, wants = zip(*operations, strict=True)
    return None if any(leases) or any(attributes) or any(wants) else (keys, values)


def _put(key: bytes, value: bytes, lease: int, attributes: dict[str, str] | None, want_previous: bool) -> None:
    if is_plain_put(key, value, lease, attributes, want_previous):
        return
    check_key(key)
    _value(value)
    _number("a lease", lease, "bad_lease")
    _flag("want_previous", want_previous)
    _attributes(attributes)


def _put_leased(  # noqa: PLR0917 - in the order of the encoding
    key: bytes, value: bytes, lease: int, ttl_ms: int, attributes: dict[str, str] | None, want_previous: bool
) -> None:
    _put(key, value, lease, attributes, want_previous)
    _lease(lease)
    _ttl(ttl_ms, minimum=0)


def _add(key: bytes, delta: int) -> None:
    check_key(key)
    _number("what is added", delta, "bad_delta", minimum=-_U63)


def _delete(key: bytes, end: bytes | None, want_previous: bool) -> None:
    _place(key, end)
    _flag("want_previous", want_previous)


def _get(key: bytes, end: bytes | None, limit: int) -> None:
    _place(key, end)
    _number("a limit", limit, "bad_limit")


def _range(  # noqa: PLR0917 - in the order of the encoding
    key: bytes, end: bytes | None, revision: int, limit: int | None, keys_only: bool, count: bool
) -> None:
    _wide_place(key, end)
    _number("a revision", revision, "bad_revision")
    if limit is not None:
        _number("a limit", limit, "bad_limit")
    _flag("keys_only", keys_only)
    _flag("count", count)


def _delete_range(key: bytes, end: bytes, want_previous: bool) -> None:
    check_bound(key)
    check_bound(end)
    _flag("want_previous", want_previous)


def _put_keeping(key: bytes, value: bytes | None, lease: int | None, want_previous: bool) -> None:
    _put(key, b"" if value is None else value, 0 if lease is None else lease, None, want_previous)


def check_compare(compare: Sequence[Any], *, is_wide: bool = False) -> None:
    """Check `[key, target, operator, operand]`. In a wide transaction, the end of a range may follow."""
    if not isinstance(compare, list | tuple) or len(compare) not in (4, 4 + is_wide):
        raise InvalidRequest("a compare is an array of key, target, operator and operand", code="bad_compare")
    key, target, operator, operand, *end = compare
    _wide_place(key, end[0] if end else None)
    if type(target) is not int or target not in _TARGETS:
        raise InvalidRequest(f"there is no compare target {safe_repr(target)}", code="bad_compare")
    if type(operator) is not int or operator not in _OPERATORS:
        raise InvalidRequest(f"there is no compare operator {safe_repr(operator)}", code="bad_compare")
    if target != Target.VALUE:
        _number("what is compared with anything but a value", operand, "bad_compare")
    elif type(operand) is not bytes:
        raise InvalidRequest(f"a value is compared with bytes, not {safe_repr(operand)}", code="bad_compare")


def _transaction(
    known: Mapping[int, _Rule], compares: Sequence[Any], then: Sequence[Any], otherwise: Sequence[Any]
) -> None:
    for part in (compares, then, otherwise):
        check_part(part)
    for compare in compares:
        check_compare(compare)
    for branch in (then, otherwise):
        if not are_plain_puts(branch):
            for operation in branch:
                check_operation(operation, known)


def check_wide(*transaction: Sequence[Any]) -> None:
    """Check the compares and both branches of a wide transaction, and of those nested in it."""
    level, parts = [transaction], 0
    for _depth in range(limits.TXN_DEPTH_MAX):
        nested: list[Any] = []
        for compares, then, otherwise in level:
            for part in (compares, then, otherwise):
                check_part(part)
                parts += len(part)
            if parts > limits.WIDE_PARTS_MAX:
                raise InvalidRequest(
                    f"a transaction has more than {limits.WIDE_PARTS_MAX} compares and operations; split it",
                    code="txn_too_large",
                )
            for compare in compares:
                check_compare(compare, is_wide=True)
            for operation in (*then, *otherwise):
                check_operation(operation, OPERATIONS_WIDE)
                if operation[0] == Op.TXN_WIDE:
                    nested.append(operation[1:])
        if not (level := nested):
            return
    raise InvalidRequest(f"transactions are nested more than {limits.TXN_DEPTH_MAX} deep", code="txn_too_large")


def _nested(*_transaction: Sequence[Any]) -> None:
    """Do nothing: `check_wide` checks level by level, so that no input can exhaust the stack."""


def check_part(part: Sequence[Any]) -> None:
    """Check the type and the size of a transaction's compares, or of one of its branches."""
    if type(part) not in (list, tuple):
        raise InvalidRequest("a transaction is made of what compare() and op_…() return", code="bad_txn")
    if len(part) > limits.TXN_OPERATIONS_MAX:
        raise InvalidRequest(
            f"a transaction has {len(part)} operations; at most {limits.TXN_OPERATIONS_MAX} are allowed",
            code="txn_too_large",
        )


def _lease_grant(lease: int, ttl_ms: int) -> None:
    _lease(lease)
    _ttl(ttl_ms)


def _lease_keepalive(leases: Sequence[int]) -> None:
    if type(leases) not in (list, tuple) or not 1 <= len(leases) <= limits.COMMAND_KEYS_MAX:
        raise InvalidRequest(f"1 to {limits.COMMAND_KEYS_MAX} leases are kept alive at once", code="bad_lease")
    for lease in leases:
        _lease(lease)


def _expire(lease: int, expiry_ms: int) -> None:
    _lease(lease)
    _number("an expiry", expiry_ms, "bad_ttl")


def _settings(changes: Mapping[str, int]) -> None:
    if type(changes) is not dict:
        raise InvalidRequest("settings are a map of name to integer", code="bad_setting")
    check_settings(changes)


def _genesis(  # noqa: PLR0917 - in the order of the encoding
    cluster_id: bytes,
    history_id: bytes,
    form: int,
    settings: Mapping[str, int],
    base_revision: int,
    base: Sequence[int],
) -> None:
    _identity("a cluster's id", cluster_id)
    _identity("a history's id", history_id)
    if type(form) is not int or form not in limits.FORMATS_READABLE:
        raise InvalidRequest(f"format {safe_repr(form)} is unknown to this release", code="bad_formats")
    _settings(settings)
    if settings.keys() != SETTINGS.keys():
        raise InvalidRequest("genesis carries every setting's value", code="bad_setting")
    _number("a base revision", base_revision, "bad_revision")
    if type(base) not in (list, tuple, Base) or len(base) != len(Base._fields):
        raise InvalidRequest("the base of a history is a revision, a clock and two digests", code="bad_base")
    revision, clock_ms, *digests = base
    _number("the base's revision", revision, "bad_base")
    _number("the base's clock", clock_ms, "bad_base")
    _digests(digests, "bad_base")
    if revision > base_revision:
        raise InvalidRequest(
            f"a history cannot begin at revision {base_revision}, below that of its data ({revision})",
            code="bad_base",
        )


def _report(node_id: str, formats: Sequence[int], low_space: bool, gone: bool) -> None:
    _node_id(node_id)
    if type(formats) not in (list, tuple) or not 1 <= len(formats) <= 64:
        raise InvalidRequest("readable formats are 1 to 64 numbers", code="bad_formats")
    for form in formats:
        _number("a format", form, "bad_formats")
    _flag("low_space", low_space)
    _flag("gone", gone)


def _advertise(node_id: str, transport: str, urls: Sequence[str]) -> None:
    _node_id(node_id)
    if not _is_short_text(transport):
        raise InvalidRequest(
            f"a transport's name is short printable text, not {safe_repr(transport)}", code="bad_urls"
        )
    if type(urls) not in _ARRAYS or len(urls) > _URLS_MAX or not all(map(_is_short_text, urls)):
        raise InvalidRequest(
            f"client URLs are at most {_URLS_MAX} texts of 1 to {_URL_LENGTH_MAX} printable ASCII characters, "
            f"not {safe_repr(urls)}",
            code="bad_urls",
        )


def _is_short_text(text: str) -> bool:
    return type(text) is str and 0 < len(text) <= _URL_LENGTH_MAX and text.isascii() and text.isprintable()


def _tick(term: int, interval_ms: int) -> None:
    _number("a term", term, "bad_term")
    check_settings({"tick_ms": interval_ms})


def _time(after: int, revision: int, time_ms: int) -> None:
    _number("a revision", revision, "bad_revision")
    _number("the revision before it", after, "bad_revision", maximum=revision)
    _number("a time", time_ms, "bad_time", maximum=limits.TIME_MS_MAX)


def _names_seen(node_id: str, number: int) -> None:
    _node_id(node_id)
    _number("the number of a change of names", number, "bad_index")


def _quota(prefix: bytes, *maxima: int | None) -> None:
    if type(prefix) is not bytes or len(prefix) > _KEY_BYTES_MAX:
        raise InvalidRequest(f"the prefix of a quota has at most {_KEY_BYTES_MAX} bytes", code="bad_quota")
    for most in maxima:
        _number("the limit of a quota", 0 if most is None else most, "bad_quota", minimum=-1)


def _check_digests(node_id: str, index: int, digests: Sequence[int]) -> None:
    _node_id(node_id)
    _number("an index", index, "bad_index")
    _digests(digests, "bad_digest")


_Rule = tuple[int, Callable[..., None]]
"""The number of arguments, and the function that raises InvalidRequest for invalid ones."""

_TARGETS: Final = frozenset(int(target) for target in Target)
_OPERATORS: Final = frozenset(int(operator) for operator in Operator)

OPERATIONS: Final[dict[int, _Rule]] = {Op.PUT: (5, _put), Op.DELETE: (3, _delete), Op.GET: (3, _get)}
"""The operations that a TXN may contain."""

OPERATIONS_LEASED: Final[dict[int, _Rule]] = {**OPERATIONS, Op.PUT_LEASED: (6, _put_leased), Op.ADD: (2, _add)}

OPERATIONS_WIDE: Final[dict[int, _Rule]] = {
    **OPERATIONS_LEASED,
    Op.TXN_WIDE: (3, _nested),
    Op.RANGE: (6, _range),
    Op.DELETE_RANGE: (3, _delete_range),
    Op.PUT_KEEPING: (4, _put_keeping),
}

_COMMANDS: Final[dict[int, _Rule]] = {
    Op.PUT: (5, _put),
    Op.DELETE: (3, _delete),
    Op.TXN: (3, partial(_transaction, OPERATIONS)),
    Op.COMPACT: (1, partial(_number, "a revision", code="bad_revision")),
    Op.SETTINGS: (1, _settings),
    Op.GENESIS: (6, _genesis),
    Op.REPORT: (4, _report),
    Op.TICK: (2, _tick),
    Op.SEAL: (1, partial(_identity, "a history's id")),
    Op.CHECK: (3, _check_digests),
    Op.NAME_ADD: (8, check_name_add),
    Op.NAME_REMOVE: (7, check_name_remove),
    Op.NAME_ADD_BACKUP: (9, check_name_add),
    Op.NAME_REMOVE_BACKUP: (7, check_name_remove),
    Op.NAME_ADD_EXCHANGED: (11, check_name_add_exchanged),
    Op.TOKENS_REVOKE: (2, check_origin),
    Op.NAME_LIMIT: (2, check_name_limit),
    Op.NAMES_SEEN: (2, _names_seen),
    Op.LEASE_GRANT: (2, _lease_grant),
    Op.LEASE_KEEPALIVE: (1, _lease_keepalive),
    Op.LEASE_REVOKE: (1, _lease),
    Op.EXPIRE: (2, _expire),
    Op.ADD: (2, _add),
    Op.PUT_LEASED: (6, _put_leased),
    Op.TXN_LEASED: (3, partial(_transaction, OPERATIONS_LEASED)),
    Op.TXN_WIDE: (3, check_wide),
    Op.ADVERTISE: (3, _advertise),
    Op.FORMAT_5: (0, lambda: None),
    Op.FORMAT_6: (0, lambda: None),
    Op.SKIP_REVISIONS: (1, partial(_number, "a revision", code="bad_revision", maximum=1 << 52)),  # JSON keeps 2^53
    Op.FORMAT_7: (0, lambda: None),
    Op.FORMAT_8: (0, lambda: None),
    Op.TIME: (3, _time),
    Op.TXN_STRICT: (3, check_wide),
    Op.RAISE_LIMITS: (1, partial(_number, "a set of sizes", code="malformed", minimum=1, maximum=3)),
    Op.NAME_ADD_UNTIL: (9, check_name_add),
    Op.QUOTA_SET: (3, _quota),
    Op.QUOTA_REMOVE: (1, _quota),
    Op.QUOTA_COUNT: (1, _quota),
}
