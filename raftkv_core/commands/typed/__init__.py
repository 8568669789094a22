"""One class per operation, with its named arguments and the properties that request checks need.

    put = decode_command(data).operation        # Put(key=b"a", value=b"1", lease=0, …)
    put.sender, put.growth(), put.weight()

Permissions, rate limits, write checks, admission control, size limits, the audit log and the corrupt-row guard read
only what `base.py` declares, so they cover a new operation without a change. CONTRIBUTING.md says how to add one.
"""

from __future__ import annotations

from typing import Final

from raftkv_core.commands.opcodes import Op
from raftkv_core.commands.typed import (  # noqa: F401 - fill `TYPES`
    cluster,
    keys,
    leases,
    migration,
    roles,
    transactions,
    users,
)
from raftkv_core.commands.typed.base import TYPES, Sender

__all__ = ["COMMANDS", "TYPES"]

COMMANDS: Final = {op: kind for op, kind in TYPES.items() if kind.sender is not Sender.TRANSACTION}
"""The operations that are valid as top-level commands, by opcode."""

if _missing := {*Op} - {*TYPES, Op.IN_TURN, Op.BY}:  # these two only wrap a command
    raise TypeError(f"Op.{min(_missing).name} has no operation class; add one to raftkv_core/commands/typed")
