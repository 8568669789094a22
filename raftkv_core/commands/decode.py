"""Decodes bytes into a command that can be executed, or raises `BadCommand`.

This module and the rules in `arguments` check everything that could make apply fail. So an invalid command gives the
same outcome on every node, and never an exception on just one.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgpack

from raftkv_core.commands.arguments import check_arguments, check_idempotency_key
from raftkv_core.commands.operations import Op, format_of
from raftkv_core.commands.sequence_numbers import INNER_OFFSET, SEQUENCED_HEAD, split_sequence_number
from raftkv_core.errors import InvalidRequest

__all__ = ["BadCommand", "decode_command", "decode_sequenced"]


class BadCommand(ValueError):
    """The command is malformed. The message is written for users."""


def decode_command(data: bytes, amend: Callable[[list[Any]], None] | None = None) -> list[Any]:
    """Return `[op, idempotency key | None, arguments …]`, with the number and types of the arguments checked.

    `amend` converts a command encoded by an earlier release to today's form, before its arguments are checked.
    """
    try:
        decoded = msgpack.unpackb(data, use_list=False)  # tuples take less memory, which matters with many operations
    except (ValueError, TypeError, RecursionError, msgpack.exceptions.UnpackException) as error:
        raise BadCommand("the command is not well-formed msgpack") from error
    if type(decoded) is not tuple or len(decoded) < 2:
        raise BadCommand("a command is an array of an operation, an idempotency key and arguments")
    command = [*decoded]
    if type(command[0]) is not int:
        raise BadCommand("an operation is an integer")
    if amend is not None:
        amend(command)
    try:
        check_idempotency_key(command[1])
        check_arguments(command[0], command[2:])
    except InvalidRequest as error:
        raise BadCommand(str(error)) from error
    return command


def decode_sequenced(
    data: bytes, amend: Callable[[list[Any]], None] | None = None
) -> tuple[list[Any], bytes, int, int]:
    """Return the command, its own bytes, its sequence number (0 if it has none), and the format that introduced
    it."""
    if data[:INNER_OFFSET] != SEQUENCED_HEAD:
        command = decode_command(data, amend)
        return command, data, 0, format_of(command[0])
    data = data[INNER_OFFSET:]
    command = decode_command(data, amend)
    return command, data, split_sequence_number(command[1] or b"")[1], format_of(max(Op.IN_TURN, command[0]))
