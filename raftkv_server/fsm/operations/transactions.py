"""Applies transactions. `keys/range_txn.py` executes those that may take long, in steps."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from raftkv_core.commands.row_encoding import table_key
from raftkv_core.commands.typed.base import TypedCompare
from raftkv_core.commands.typed.transactions import LeasedTxn, PlainPuts, StrictTxn, Txn, WideTxn
from raftkv_core.limits import COMMAND_REPLACED_BYTES_MAX
from raftkv_core.values import Status
from raftkv_server.fsm.context import ApplyContext
from raftkv_server.fsm.keys.bulk_put import bulk_put
from raftkv_server.fsm.keys.range_txn import Steps, holds
from raftkv_server.fsm.operations.handler_registry import HANDLERS, applies
from raftkv_server.fsm.storage.buffer import CommandRefused


@applies(Txn, LeasedTxn)
def _txn(context: ApplyContext, txn: Txn) -> Any:
    """Execute a transaction. Returns [whether its compares held, the result of each operation of that branch]."""
    succeeded = _all_hold(context, txn.compares)
    branch = txn.then if succeeded else txn.otherwise
    if isinstance(branch, PlainPuts):
        principal = context.keys.principal
        writer_attribute = principal.tag if principal else b""
        took_fast_path = bulk_put(
            branch.keys,
            branch.values,
            context.buffer,
            context.state,
            context.leases,
            context.quotas,
            writer_attribute,
        )
        if took_fast_path:
            # `bulk_put` bypasses the counter of changed keys, which makes the revision advance. Puts return None.
            context.keys.changes = len(branch)
            return [succeeded, [None] * len(branch)]
    return [succeeded, [HANDLERS[operation.op](context, operation) for operation in branch]]


@applies(WideTxn, StrictTxn)
def _txn_wide(context: ApplyContext, txn: WideTxn) -> Steps[Any]:
    context.keys.use_wide_limits()
    return (yield from context.wide.execute(context.keys, txn, lambda part: HANDLERS[part.op](context, part)))


def _all_hold(context: ApplyContext, compares: Sequence[TypedCompare]) -> bool:
    """Return whether all compares hold. Raises CommandRefused if they read too many bytes."""
    for compare in compares:
        row = context.buffer.get_or_verify_absence("kv", table_key(compare.key))
        if row is not None:
            # Storage reads the whole record, whatever part of it is compared.
            context.keys.compared_bytes += len(row)
            # The first release had no such limit, and its log entries must replay with the same result.
            if context.keys.compared_bytes > COMMAND_REPLACED_BYTES_MAX and not context.is_format_1:
                raise CommandRefused(
                    Status.TOO_LARGE, f"the command compares more than {COMMAND_REPLACED_BYTES_MAX} bytes of records"
                )
        if not holds(row, compare):
            return False

    return True
