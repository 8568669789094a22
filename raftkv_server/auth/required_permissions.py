"""Checks that a caller has all the permissions that a command requires."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raftkv_core.commands.decode import MALFORMED, WRONG_TYPE, BadCommand
from raftkv_core.commands.opcodes import Op
from raftkv_core.commands.sequence_numbers import INNER_OFFSET, SEQUENCED_HEAD
from raftkv_core.commands.typed.base import Sender, TypedOperation
from raftkv_core.commands.typed.transactions import Transaction
from raftkv_server.auth.caller_permissions import Caller, Right
from raftkv_server.fsm.parsed_command import Command

__all__ = ["check_command", "key_of_put"]

_Requirement = tuple[Right, bytes, bytes | None, str]
"""A permission, the range of keys it must cover, and the part of the command that needs it."""

_PUT_HEAD: Final = bytes((0x97, Op.PUT))
_NIL: Final = 0xC0
_SHORT_BYTES: Final = 0xC4
_PLAIN_PUT_HEAD: Final = _PUT_HEAD + bytes((_NIL, _SHORT_BYTES))
"""The start of a put without an idempotency key. The key's length follows, then the key."""
_PLAIN_KEY: Final = len(_PLAIN_PUT_HEAD) + 1
_NOT_FOR_USERS: Final = (Sender.ADMIN, Sender.NODE)


def key_of_put(command: bytes) -> bytes:
    """Return the key of a put without decoding it; b"" for other commands, and for keys over 255 bytes."""
    if command[:4] == _PLAIN_PUT_HEAD and len(command) > _PLAIN_KEY:
        return command[_PLAIN_KEY : _PLAIN_KEY + command[4]]

    # Walk the msgpack: the array and opcode, the idempotency key, then the key. Short bytes are a tag, a length
    # byte and the data.
    at = INNER_OFFSET if command[:INNER_OFFSET] == SEQUENCED_HEAD else 0
    try:
        if command[at : at + 2] != _PUT_HEAD or command[at + 2] not in (_NIL, _SHORT_BYTES):
            return b""
        # Skip the put's head (2 bytes) and the idempotency key: nil (1), or short bytes (2 and their length).
        at += 3 if command[at + 2] == _NIL else 4 + command[at + 3]
        return command[at + 2 : at + 2 + command[at + 1]] if command[at] == _SHORT_BYTES else b""
    except IndexError:
        return b""


def check_command(caller: Caller, command: Command) -> None:
    """Raise Forbidden unless the caller may execute every part of the command, whichever branches it would take."""
    if command.operation.sender is Sender.WRITER and not caller.writable.bounds:
        raise caller.lacks("write", f"{caller.name} may not write any key, so it cannot have leases")
    try:
        for right, start, end, path in _requirements(command.operation, ""):
            if right == "admin":
                raise caller.lacks(right)
            rules = caller.readable if right == "read" else caller.writable
            is_write_by_reader = right != "read" and not rules.bounds  # refused even for an empty range
            if not rules.cover(start, end) or is_write_by_reader:
                place = f" ({path.lstrip('.')} of the transaction)" if path else ""
                raise caller.lacks_keys(right, start, end, place)
    except MALFORMED as error:
        raise BadCommand(WRONG_TYPE) from error


def _requirements(operation: TypedOperation, path: str) -> Iterator[_Requirement]:
    """Yield each permission that an operation needs, with its key range and its path within a transaction."""
    if operation.sender in _NOT_FOR_USERS:
        yield "admin", b"", None, path
    elif isinstance(operation, Transaction):
        for number, compare in enumerate(operation.compares):
            yield "read", *compare.bounds(), f"{path}.compare[{number}]"
        for branch, parts in (("then", operation.then), ("else", operation.otherwise)):
            for number, part in enumerate(parts):
                yield from _requirements(part, f"{path}.{branch}[{number}]")
    else:
        for compare in operation.all_compares():
            yield "read", *compare.bounds(), path
        for each in operation.key_operations():
            yield "write" if each.writes else "read", *each.bounds(), path
