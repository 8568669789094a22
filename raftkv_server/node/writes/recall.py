"""Answers the retry of an applied command from the table of idempotency keys, without proposing it. A write check
needs that for a retry that it refuses: if it were proposed, its key might expire first, and it would be applied
unchecked."""

from __future__ import annotations

from raftkv_core.commands.decode import BadCommand, decode_sequenced
from raftkv_core.commands.principal import split_user
from raftkv_core.errors import InvalidRequest
from raftkv_core.values import Outcome
from raftkv_server.fsm.state import StateMachine

__all__ = ["recall"]


def recall(machine: StateMachine, command: bytes) -> Outcome | None:
    """Return what apply would answer; None unless the command's idempotency key is remembered."""
    principal_id, command = split_user(command)
    try:
        decoded, command, sequence, _form = decode_sequenced(command)
    except BadCommand as error:
        raise InvalidRequest(f"malformed command: {error}", code="malformed") from error
    principal = machine.users.principals.get(principal_id)
    if decoded[1] is None or (principal_id and principal is None):
        return None
    key = (principal.scope if principal else b"") + decoded[1]
    sequence = sequence or machine.idempotency.sequence_of(key)
    if not machine.remembers(key, sequence):
        return None
    return machine.idempotency.answer(key, command, machine.settings, sequence=sequence)
