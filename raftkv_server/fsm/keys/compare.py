"""Decides a transaction's compare for one key."""

from __future__ import annotations

from operator import eq, gt, lt, ne
from typing import Any, Final

from raftkv_core.commands.operations import Operator, Target
from raftkv_core.commands.records import RECORD_HEAD, decode_record

__all__ = ["holds"]

_OPERATORS: Final[dict[int, Any]] = {
    Operator.EQUAL: eq,
    Operator.NOT_EQUAL: ne,
    Operator.LESS: lt,
    Operator.GREATER: gt,
}
_FIELDS: Final[dict[int, int]] = {Target.CREATE: 2, Target.MOD: 3, Target.VERSION: 4, Target.LEASE: 5}
"""Places in a record's head."""


def holds(row: bytes | None, target: int, operator: int, operand: Any) -> bool:
    """Compare an encoded record. For a missing key all numbers are 0, and its value differs from every operand."""
    if target != Target.VALUE:
        return bool(
            _OPERATORS[operator](0 if row is None else RECORD_HEAD.unpack_from(row)[_FIELDS[target]], operand)
        )
    if row is None:
        return operator == Operator.NOT_EQUAL
    return bool(_OPERATORS[operator](decode_record(row).value, operand))
