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
_PUT_HEAD_BYTES: Final = len(_PUT_HEAD)
_NIL: Final = 0xC0
_BIN8: Final = 0xC4
_BIN8_HEAD_BYTES: Final = 2
_PLAIN_PUT_HEAD: Final = _PUT_HEAD + bytes((_NIL, _BIN8))
"""The start of a put without an idempotency key. The key's length follows, then the key."""
_PLAIN_LENGTH_OFFSET: Final = len(_PLAIN_PUT_HEAD)
_PLAIN_KEY_OFFSET: Final = _PLAIN_LENGTH_OFFSET + 1
_PRIVILEGED_SENDERS: Final = (Sender.ADMIN, Sender.NODE)


def key_of_put(command: bytes) -> bytes:
    """Return the key of a put without decoding it; b"" for other commands, and for keys over 255 bytes.

    A put is the msgpack array [opcode, idempotency key or nil, key, ...], optionally inside a sequence number's
    wrapper. Short byte strings have msgpack's format bin 8: a tag, a length byte and the data.
    """
    is_plain_put = command[:_PLAIN_LENGTH_OFFSET] == _PLAIN_PUT_HEAD and len(command) > _PLAIN_KEY_OFFSET
    if is_plain_put:
        # Without a wrapper or an idempotency key, the key is at a fixed offset.
        return command[_PLAIN_KEY_OFFSET : _PLAIN_KEY_OFFSET + command[_PLAIN_LENGTH_OFFSET]]

    offset = INNER_OFFSET if command[:INNER_OFFSET] == SEQUENCED_HEAD else 0
    if command[offset : offset + _PUT_HEAD_BYTES] != _PUT_HEAD:
        return b""
    offset += _PUT_HEAD_BYTES
    try:
        idempotency_key_tag = command[offset]
        if idempotency_key_tag == _NIL:
            offset += 1
        elif idempotency_key_tag == _BIN8:
            offset += _BIN8_HEAD_BYTES + command[offset + 1]
        else:
            return b""
        key_tag, key_length = command[offset], command[offset + 1]
    except IndexError:
        # The command is truncated.
        return b""

    key_start = offset + _BIN8_HEAD_BYTES
    return command[key_start : key_start + key_length] if key_tag == _BIN8 else b""


def check_command(caller: Caller, command: Command) -> None:
    """Raise Forbidden unless a non-admin caller may execute every part of the command, in both of its branches."""
    is_read_only_user = not caller.writable.bounds
    is_lease_operation = command.operation.sender is Sender.WRITER
    if is_lease_operation and is_read_only_user:
        raise caller.lacks("write", f"{caller.name} may not write any key, so it cannot have leases")
    try:
        for right, start, end, path in _requirements(command.operation, path=""):
            if right == "admin":
                raise caller.lacks(right)
            if right == "read":
                is_allowed = caller.readable.cover(start, end)
            else:
                # An empty range is always covered, but a read-only user may not write even that.
                is_allowed = caller.writable.cover(start, end) and not is_read_only_user
            if not is_allowed:
                place = f" ({path.lstrip('.')} of the transaction)" if path else ""
                raise caller.lacks_keys(right, start, end, place)
    except MALFORMED as error:
        raise BadCommand(WRONG_TYPE) from error


def _requirements(operation: TypedOperation, path: str) -> Iterator[_Requirement]:
    """Yield (permission, start key, end key, path) for everything that an operation needs.

    The path locates a part within a transaction, such as `.then[0]`, for error messages.
    """
    if operation.sender in _PRIVILEGED_SENDERS:
        all_keys = b"", None
        yield "admin", *all_keys, path
    elif isinstance(operation, Transaction):
        for index, compare in enumerate(operation.compares):
            yield "read", *compare.bounds(), f"{path}.compare[{index}]"
        for branch, parts in (("then", operation.then), ("else", operation.otherwise)):
            for index, part in enumerate(parts):
                yield from _requirements(part, f"{path}.{branch}[{index}]")
    else:
        for compare in operation.all_compares():
            yield "read", *compare.bounds(), path
        for key_operation in operation.key_operations():
            right: Right = "write" if key_operation.writes else "read"
            yield right, *key_operation.bounds(), path
