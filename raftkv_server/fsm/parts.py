"""Looks into decoded commands, for the node's admission, write checks and rates."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import msgpack

from raftkv_core import commands
from raftkv_core.commands.operations import WIDE, Op, transactions
from raftkv_core.commands.sequence_numbers import SEQUENCED_HEAD
from raftkv_core.errors import InvalidRequest

__all__ = [
    "CLAIM_BYTES_MAX",
    "DELETES",
    "MALFORMED",
    "PUTS",
    "Command",
    "first_revision_command",
    "is_claim",
    "leaves_nothing",
    "malformed",
    "operations_of",
]

PUTS: Final = frozenset((Op.PUT, Op.PUT_LEASED, Op.PUT_KEEPING, Op.ADD))
"""The operations that set a key. Its name follows; then value and lease, except in ADD."""
DELETES: Final = frozenset((Op.DELETE, Op.DELETE_RANGE))
CLAIM_BYTES_MAX: Final = 1024
"""Size limit for a claim's value, which holds names and addresses."""
_FLAT: Final = frozenset((Op.TXN, Op.TXN_LEASED))
MALFORMED: Final = (ValueError, TypeError, LookupError, AttributeError, RecursionError, msgpack.UnpackException)
"""What a look into a command may raise before the node has checked it."""


class Command:
    """A command in a worker, decoded once for rights, rates and write checks."""

    __slots__ = ("data", "decoded", "head")

    def __init__(self, data: bytes, head: bytes = b"") -> None:
        """`head` names the caller, and precedes `data` when that is sent. Raises InvalidRequest."""
        self.data, self.head = data, head
        try:
            self.decoded: Sequence[Any] = msgpack.unpackb(data.removeprefix(SEQUENCED_HEAD), use_list=False)
        except MALFORMED as error:
            raise malformed() from error


def malformed() -> InvalidRequest:
    return InvalidRequest("malformed command", code="malformed")


def operations_of(decoded: Sequence[Any]) -> Sequence[Any]:
    """Return each operation with its arguments: those of all branches of a transaction, or the command itself."""
    if decoded[0] in _FLAT:
        return (*decoded[3], *decoded[4])
    if decoded[0] in WIDE:
        return [each for _compares, branches in transactions(*decoded[2:]) for each in branches]
    return ((decoded[0], *decoded[2:]),)


def is_claim(key: bytes, value: bytes, lease: int) -> bool:
    """Return whether a put creates or updates a claim on a lock (`raftkv_server.locks`)."""
    return lease > 0 and key.endswith(b"/%x" % lease) and len(value) <= CLAIM_BYTES_MAX


def first_revision_command(key: bytes, idempotency_key: bytes) -> bytes:
    """Encode a command that gives an empty store its first revision, for a protocol that has no revision 0. It puts
    `key` and deletes it again, so an empty store takes it even with a full disk, and whatever write checks say."""
    return commands.txn([], [commands.op_put(key, b""), commands.op_delete(key)], idempotency_key=idempotency_key)


def leaves_nothing(decoded: Any) -> bool:
    """Return whether the command is a `first_revision_command`."""
    match decoded:
        case (Op.TXN, _, (), ((Op.PUT, key, b"", *_), (Op.DELETE, deleted, None, _)), ()):
            return bool(key == deleted)
    return False
