"""Counter arithmetic on values that are stored as decimal strings."""

from __future__ import annotations

import re
from typing import Final

from raftkv_core.values import Status
from raftkv_server.fsm.storage.buffer import CommandRefused

__all__ = ["add_decimal"]

_NUMBER: Final = re.compile(rb"-?[0-9]{1,19}")
_MIN: Final = -(1 << 63)
_MAX: Final = (1 << 63) - 1


def add_decimal(key: bytes, value: bytes, delta: int) -> int:
    """Return the decimal `value` plus `delta`.

    Raises CommandRefused, which names the key, if the value is not a decimal number or if a number needs more than 64
    bits.
    """
    total = int(value) + delta if _NUMBER.fullmatch(value) else None
    if total is not None and _MIN <= total <= _MAX:
        return total
    reason = (
        "is not a 64-bit decimal integer, so it cannot be incremented"
        if total is None
        else "would need more than 64 bits"
    )
    raise CommandRefused(Status.NOT_A_NUMBER, f"{key.decode(errors='backslashreplace')!r} {reason}")
