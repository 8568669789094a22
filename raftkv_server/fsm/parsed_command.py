"""A parsed command, as it passes a worker's permission checks, rate limits and write checks."""

from __future__ import annotations

from raftkv_core import commands
from raftkv_core.commands.decode import BadCommand, parse_command
from raftkv_core.commands.typed.base import TypedOperation
from raftkv_core.commands.typed.keys import Delete, Put
from raftkv_core.commands.typed.transactions import Txn
from raftkv_core.errors import InvalidRequest

__all__ = ["Command", "first_revision_command", "is_put_then_delete"]


class Command:
    """A command parsed once for permission, rate and write checks. Its arguments are unvalidated until `check`."""

    __slots__ = ("data", "head", "idempotency_key", "operation")

    def __init__(self, data: bytes, head: bytes = b"") -> None:
        """Parse `data`.

        `head` is the prefix that identifies the caller when it is proposed. Raises InvalidRequest.
        """
        self.data = data
        self.head = head
        self.operation, self.idempotency_key = parse_command(data)

    def check(self) -> None:
        """Validate the command's arguments as the node would, before plugins see them. Raises BadCommand."""
        try:
            self.operation.check()
        except InvalidRequest as error:
            raise BadCommand(str(error)) from error


def first_revision_command(key: bytes, idempotency_key: bytes) -> bytes:
    """Encode a command that gives an empty store its first revision, for a protocol that has no revision 0.

    The command puts `key` and deletes it again, so an empty store accepts the command even with a full disk, and
    regardless of validation plugins.
    """
    return commands.txn([], [commands.op_put(key, b""), commands.op_delete(key)], idempotency_key=idempotency_key)


def is_put_then_delete(operation: TypedOperation) -> bool:
    """Return whether the operation only puts a key and deletes it again, as `first_revision_command` does."""
    match operation:
        case Txn(compares=[], then=[Put(key=key, value=b""), Delete(key=deleted, end=None)], otherwise=[]):
            return key == deleted
    return False
