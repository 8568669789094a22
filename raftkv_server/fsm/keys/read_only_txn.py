"""Executes a read-only transaction on a storage snapshot, so that it needs no log entry and delays no write.

    if only_reads(command):
        outcome = Query(command).answer(txn)

The code that applies wide transactions does the work, so the outcome is the one that apply would give.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final, NoReturn

import msgpack

from raftkv_core import limits
from raftkv_core.commands.decode import decode_command
from raftkv_core.commands.opcodes import Op
from raftkv_core.commands.sequence_numbers import SEQUENCED_HEAD
from raftkv_core.commands.typed import TYPES
from raftkv_core.commands.typed.base import Bounds
from raftkv_core.commands.typed.keys import GetRange, KeyRead
from raftkv_core.commands.typed.transactions import StrictTxn, Transaction, WideTxn
from raftkv_core.errors import InvalidRequest
from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_core.values import Outcome, Status
from raftkv_server.fsm.keys.range_txn import STEP_ROWS, WideExecutor
from raftkv_server.fsm.storage.buffer import CommandRefused, WriteBuffer
from raftkv_server.fsm.storage.meta import read_state

__all__ = ["Query", "only_reads"]

_READ_OPCODES: Final = frozenset(op for op, kind in TYPES.items() if issubclass(kind, KeyRead))


def only_reads(command: bytes) -> bool:
    """Return whether an encoded transaction has no write in any branch, so that `Store.query` can execute it.

    An empty transaction with an idempotency key counts as a write. Clients send it to use up the key of a write that
    they gave up.
    """
    _op, idempotency_key, compares, then, otherwise = msgpack.unpackb(
        command.removeprefix(SEQUENCED_HEAD), use_list=False
    )
    if not (compares or then or otherwise):
        return idempotency_key is None
    return _are_reads(then) and _are_reads(otherwise)


def _are_reads(encoded: Sequence[Any]) -> bool:
    """Return whether a transaction branch, including nested transactions, contains only reads.

    This runs for every transaction, so it looks only at the opcodes and does not parse the operations.
    """
    for op, *arguments in encoded:
        is_nested_transaction = op == Op.TXN_WIDE
        if is_nested_transaction:
            _compares, *branches = arguments
            if not all(map(_are_reads, branches)):
                return False
        elif op not in _READ_OPCODES:
            return False
    return True


class Query:
    """A validated read-only transaction. Its idempotency key is ignored."""

    def __init__(self, command: bytes) -> None:
        """Decode a transaction without writes. Raises InvalidRequest for any other command."""
        txn = decode_command(command).operation
        if not isinstance(txn, Transaction) or isinstance(txn, StrictTxn) or not txn.only_reads():
            raise InvalidRequest(
                "query() needs a read-only transaction; use propose() for other commands", code="malformed"
            )
        self._txn = txn

    def ranges(self) -> list[Bounds]:
        """Return the key ranges that the transaction may read; [] if it reads a past revision."""
        if any(isinstance(each, GetRange) and each.revision for each in self._txn.key_operations()):
            return []
        return self._txn.ranges()

    def answer(self, txn: ReadTransaction) -> Outcome:
        """Execute the transaction against the snapshot `txn`, and return its result."""
        return next(filter(None, self._steps(txn, STEP_ROWS)))

    def answer_if_quick(self, txn: ReadTransaction, rows_max: int) -> Outcome | None:
        """Execute the transaction, but give up and return None after about `rows_max` rows."""
        return next(self._steps(txn, rows_max))

    def _steps(self, txn: ReadTransaction, first_rows: int) -> Iterator[Outcome | None]:
        """Execute incrementally: yield None between batches of rows (first after `first_rows`), then the result."""
        state = read_state(txn)
        wide = WideExecutor(WriteBuffer(_FixedView(txn)), state)
        wide.work = STEP_ROWS - first_rows
        try:
            payload = yield from wide.execute(
                _ReadLimits(is_wide=isinstance(self._txn, WideTxn)), self._txn, _refuse_write
            )
        except CommandRefused as refusal:
            yield Outcome(refusal.status, state.revision, str(refusal))
        else:
            yield Outcome(Status.OK, state.revision, payload)


class _FixedView:
    """A stand-in for storage whose `read()` always returns the same open transaction."""

    def __init__(self, txn: ReadTransaction) -> None:
        self._txn = txn

    def read(self) -> ReadTransaction:
        return self._txn


def _refuse_write(*_write: Any) -> NoReturn:
    raise AssertionError("internal error: a read-only transaction tried to write")


class _ReadLimits:
    """Enforces a read-only transaction's limits on the keys and bytes returned. Implements `range_txn.Keys`."""

    def __init__(self, *, is_wide: bool) -> None:
        self._keys_max = limits.WIDE_KEYS_MAX if is_wide else limits.COMMAND_KEYS_MAX
        self._bytes_max = limits.WIDE_BYTES_MAX if is_wide else limits.COMMAND_REPLACED_BYTES_MAX
        self._keys = self._bytes = 0
        # The limit of an ordinary transaction excludes the bytes of keys, so it gets an allowance for them.
        if not is_wide:
            self._bytes -= limits.COMMAND_KEYS_MAX * limits.TABLE_KEY_BYTES_MAX

    def count_toward_command_limit(self, size: int) -> None:
        self._keys += 1
        self._bytes += size
        if self._keys > self._keys_max or self._bytes > self._bytes_max:
            raise CommandRefused(
                Status.TOO_LARGE,
                f"the transaction reads more than {self._keys_max} keys or {self._bytes_max} bytes; take it in parts",
            )

    remove = _refuse_write
