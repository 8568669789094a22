"""Decodes bytes into a command with a typed operation.

`decode_command` checks everything that could make apply fail. So an invalid command gives the same outcome on every
node, and never an exception on just one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

import msgpack
from msgspec import Struct

from raftkv_core.commands.argument_validation import check_idempotency_key
from raftkv_core.commands.opcodes import Op, format_of
from raftkv_core.commands.safe_repr import safe_repr
from raftkv_core.commands.sequence_numbers import SEQUENCED_HEAD, split_sequence_number
from raftkv_core.commands.typed import COMMANDS
from raftkv_core.commands.typed.base import TypedOperation
from raftkv_core.errors import InvalidRequest

__all__ = ["MALFORMED", "WRONG_TYPE", "BadCommand", "DecodedCommand", "decode_command", "parse_command"]

MALFORMED: Final = (ValueError, TypeError, LookupError, AttributeError)
"""Exceptions that an operation's methods may raise if its arguments were parsed but not validated."""
WRONG_TYPE: Final = "an argument has the wrong type"
_SEQUENCES_FORMAT: Final = format_of(Op.IN_TURN)

Amend = Callable[[Sequence[Any]], Sequence[Any]]


class BadCommand(InvalidRequest):
    """The command is malformed."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"malformed command: {reason}", code="malformed")
        self.reason = reason


class DecodedCommand(Struct, gc=False):
    operation: TypedOperation
    idempotency_key: bytes | None
    data: bytes
    """The encoded command, without `SEQUENCED_HEAD`."""
    sequence: int
    """The client's sequence number; 0 if the command has none."""
    format_version: int
    """The minimum log entry format that can carry the command."""


def decode_command(data: bytes, amend: Amend | None = None) -> DecodedCommand:
    """Decode and validate a command whose user prefix (principal) has been removed. Raises BadCommand.

    `amend` converts the array of a command that an earlier release encoded to today's form.
    """
    inner = data.removeprefix(SEQUENCED_HEAD)
    operation, key = _parse(inner, amend)
    try:
        check_idempotency_key(key)
        operation.check()
    except InvalidRequest as error:
        raise BadCommand(str(error)) from error

    # If no prefix was removed, the command has no sequence number.
    if len(inner) == len(data):
        return DecodedCommand(operation, key, data, 0, operation.format_version)
    sequence = split_sequence_number(key or b"")[1]
    return DecodedCommand(operation, key, inner, sequence, max(_SEQUENCES_FORMAT, operation.format_version))


def parse_command(data: bytes) -> tuple[TypedOperation, bytes | None]:
    """Return a command's operation and idempotency key, leaving argument validation to the node.

    Raises BadCommand.
    """
    return _parse(data.removeprefix(SEQUENCED_HEAD), None)


def _parse(data: bytes, amend: Amend | None) -> tuple[TypedOperation, bytes | None]:
    """Return an encoded command's operation and idempotency key, without validating their values.

    `amend`, if given, converts the array that an earlier release encoded to today's form.
    """
    try:
        # Tuples take less memory than lists, which matters in a transaction with many operations.
        array = msgpack.unpackb(data, use_list=False)
    except (ValueError, TypeError, RecursionError, msgpack.exceptions.UnpackException) as error:
        raise BadCommand("the command is not well-formed msgpack") from error

    if type(array) is not tuple or len(array) < 2:
        raise BadCommand("a command must be an array of operation, idempotency key and arguments")
    opcode, idempotency_key, *arguments = array if amend is None else amend(array)
    if type(opcode) is not int:
        raise BadCommand("an operation code must be an integer")

    operation_class = COMMANDS.get(opcode)
    if operation_class is None:
        raise BadCommand(f"unknown operation {safe_repr(opcode)}")

    try:
        return operation_class.parse(arguments), idempotency_key
    except InvalidRequest as error:
        raise BadCommand(str(error)) from error
