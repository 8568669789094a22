"""Encodes a command as its msgpack array, for the other modules of this package."""

from __future__ import annotations

from typing import Any, Final

import msgpack
from msgspec.structs import astuple

from raftkv_core import limits
from raftkv_core.commands.argument_validation import check_idempotency_key
from raftkv_core.commands.opcodes import Op
from raftkv_core.commands.sequence_numbers import SEQUENCE_MARK, SEQUENCED_HEAD
from raftkv_core.commands.typed.base import TypedOperation
from raftkv_core.errors import InvalidRequest

__all__ = ["encode_command", "encode_operation"]

_pack: Final = msgpack.Packer(use_bin_type=True, autoreset=True).pack


def encode_operation(operation: TypedOperation, idempotency_key: bytes | None = None) -> bytes:
    operation.check()
    return encode_command(operation.op, idempotency_key, *astuple(operation))


def encode_command(op: Op, idempotency_key: bytes | None, *arguments: Any) -> bytes:
    """Pack a command, and mark it if its key may hold a sequence number. Raises InvalidRequest."""
    if idempotency_key is not None:
        check_idempotency_key(idempotency_key)
    encoded: bytes = _pack((int(op), idempotency_key, *arguments))
    if idempotency_key is not None and SEQUENCE_MARK in idempotency_key:
        encoded = SEQUENCED_HEAD + encoded
    if len(encoded) > limits.COMMAND_BYTES_MAX:
        raise InvalidRequest(
            f"the command has {len(encoded)} bytes; the largest allowed has {limits.COMMAND_BYTES_MAX}",
            code="command_too_large",
        )

    return encoded
