"""The rights that each command needs. An operation that this module does not know needs `admin`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

from raftkv_core.commands.operations import Op
from raftkv_core.commands.sequence_numbers import INNER_OFFSET, SEQUENCED_HEAD
from raftkv_server.auth.callers import Caller, Right
from raftkv_server.fsm.parts import MALFORMED, Command, malformed

__all__ = ["check_command", "key_of_put", "ranges_of"]

_Need = tuple[Right, bytes, bytes | None, str]
"""A right, the range of keys it must cover, and the part of the command that needs it."""

_PUT_HEAD: Final = bytes((0x97, Op.PUT))
_NIL: Final = 0xC0
_SHORT_BYTES: Final = 0xC4
_PLAIN_PUT_HEAD: Final = _PUT_HEAD + bytes((_NIL, _SHORT_BYTES))
"""The start of a put without an idempotency key. The key's length follows, then the key."""
_PLAIN_KEY: Final = len(_PLAIN_PUT_HEAD) + 1

_ONE_KEY: Final = frozenset((Op.PUT, Op.PUT_LEASED, Op.PUT_KEEPING, Op.ADD))
_RANGES: Final[dict[int, Right]] = {Op.GET: "read", Op.RANGE: "read", Op.DELETE: "write", Op.DELETE_RANGE: "write"}
_TRANSACTIONS: Final = frozenset((Op.TXN, Op.TXN_LEASED, Op.TXN_WIDE, Op.TXN_STRICT))
_LEASES: Final = frozenset((Op.LEASE_GRANT, Op.LEASE_KEEPALIVE, Op.LEASE_REVOKE))
"""Operations on leases. Apply checks who owns the lease."""


def key_of_put(command: bytes) -> bytes:
    """Return the key of a put without decoding it; b"" for other commands, and for keys over 255 bytes."""
    if command[:4] == _PLAIN_PUT_HEAD and len(command) > _PLAIN_KEY:
        return command[_PLAIN_KEY : _PLAIN_KEY + command[4]]
    at = INNER_OFFSET if command[:INNER_OFFSET] == SEQUENCED_HEAD else 0
    try:
        if command[at : at + 2] != _PUT_HEAD or command[at + 2] not in (_NIL, _SHORT_BYTES):
            return b""
        at += 3 if command[at + 2] == _NIL else 4 + command[at + 3]
        return command[at + 2 : at + 2 + command[at + 1]] if command[at] == _SHORT_BYTES else b""
    except IndexError:
        return b""


def check_command(caller: Caller, command: Command) -> None:
    """Raise Forbidden unless the caller may execute every part of the command, whichever branches it would take."""
    try:
        op, _idempotency_key, *arguments = command.decoded
        if op in _LEASES:
            if not caller.writable.bounds:  # leases take space
                raise caller.lacks("write", f"{caller.name} may not write any key, so it cannot have leases")
            return
        for right, start, end, place in _needs(op, arguments, ""):
            if right == "admin":
                raise caller.lacks(right)
            rules = caller.readable if right == "read" else caller.writable
            if not rules.cover(start, end) or not (right == "read" or rules.bounds):  # even for an empty range
                raise caller.lacks_keys(right, start, end, place and f" ({place.lstrip('.')} of the transaction)")
    except MALFORMED as error:
        raise malformed() from error


def ranges_of(command: Sequence[Any]) -> Iterator[tuple[bytes, bytes | None]]:
    """Yield the ranges of keys that a decoded command names, in any branch."""
    return ((start, end) for right, start, end, _place in _needs(command[0], command[2:], "") if right != "admin")


def _needs(op: int, arguments: Sequence[Any], place: str) -> Iterator[_Need]:
    if op in _ONE_KEY:
        yield "write", *_range(arguments[0], None), place
    elif op in _RANGES:
        yield _RANGES[op], *_range(arguments[0], arguments[1]), place
    elif op in _TRANSACTIONS:
        compares, then, otherwise = arguments
        for number, (key, _target, _operator, _operand, *end) in enumerate(compares):
            yield "read", *_range(key, end[0] if end else None), f"{place}.compare[{number}]"
        for branch, operations in (("then", then), ("else", otherwise)):
            for number, (inner, *its) in enumerate(operations):
                yield from _needs(inner, its, f"{place}.{branch}[{number}]")
    else:
        yield "admin", b"", None, place


def _range(key: bytes, end: bytes | None) -> tuple[bytes, bytes | None]:
    """Convert a command's bounds, where None means one key and b"" no upper bound."""
    return key, key + b"\x00" if end is None else end or None
