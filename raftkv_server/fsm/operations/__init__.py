"""The state machine's operation handlers, in modules that mirror `raftkv_core/commands/typed/`.

A result depends only on the state, the operation and the entry's term: never on a clock, random numbers or
configuration. CONTRIBUTING.md says how to add an operation.
"""

from __future__ import annotations

from raftkv_core.commands.opcodes import Op
from raftkv_core.commands.typed import TYPES
from raftkv_server.fsm.operations import (  # noqa: F401 - fill `HANDLERS`
    bootstrap_and_seal,
    cluster,
    keys,
    leases,
    migrated_users,
    migration,
    roles,
    transactions,
    users,
)
from raftkv_server.fsm.operations.handler_registry import HANDLERS, PAUSING

__all__ = ["HANDLERS", "PAUSING"]

# RANGE and DELETE_RANGE need no handler, because `keys/range_txn.py` executes them.
if _missing := TYPES.keys() - HANDLERS.keys() - {Op.RANGE, Op.DELETE_RANGE}:
    raise TypeError(
        f"no handler for {TYPES[min(_missing)].__name__}; mark a function in fsm/operations with @applies"
    )
