"""Looks up the result of a retried command in the table of idempotency keys, without proposing it.

This is needed when a validation plugin (write check) refuses a command that may be a retry. If the command were
proposed instead, its idempotency key might expire first, and the command would be applied unchecked.
"""

from __future__ import annotations

from raftkv_core.commands.decode import decode_command
from raftkv_core.commands.principal import split_user
from raftkv_core.values import Outcome
from raftkv_server.fsm.state import StateMachine

__all__ = ["recall"]


def recall(machine: StateMachine, command: bytes) -> Outcome | None:
    """Return the stored result for a retried command; None if its idempotency key is unknown."""
    principal_id, command = split_user(command)
    decoded = decode_command(command)
    principal = machine.users.principals.get(principal_id)
    if decoded.idempotency_key is None or (principal_id and principal is None):
        return None
    key = (principal.scope if principal else b"") + decoded.idempotency_key
    sequence = decoded.sequence or machine.idempotency.sequence_of(key)
    if not machine.remembers(key, sequence):
        return None
    return machine.idempotency.check_retry(key, decoded.data, machine.settings, sequence=sequence)
