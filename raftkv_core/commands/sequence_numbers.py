"""Idempotency keys with sequence numbers: the store remembers one number for each client, not a key for each write.

An idempotency key takes a row for minutes, so a client with a key for each write would soon fill the table of
idempotency keys. Instead, the client sends its writes one after another and numbers them in their keys:
`NAME;turn=1`, `NAME;turn=2`, … Each write implies that the previous one has completed or was abandoned. An earlier
write is never executed after a later write.

A command whose key may have this form comes after `SEQUENCED_HEAD`, as the second element of an array of two. Members
of an older release get the command without this prefix, and remember its whole key.
"""

from __future__ import annotations

from typing import Final

from raftkv_core.commands.opcodes import Op

__all__ = ["INNER_OFFSET", "SEQUENCED_HEAD", "SEQUENCE_MARK", "split_sequence_number"]

SEQUENCED_HEAD: Final = bytes((0x92, Op.IN_TURN))
INNER_OFFSET: Final = len(SEQUENCED_HEAD)
"""Offset at which the inner command begins."""
SEQUENCE_MARK: Final = b";turn="
"""Separates the client's name from the sequence number."""
_END: Final = 1 << 63


def split_sequence_number(idempotency_key: bytes) -> tuple[bytes, int]:
    """Split a `NAME;turn=N` idempotency key into client name and sequence number (from 1); else (b"", 0)."""
    name, _, digits = idempotency_key.rpartition(SEQUENCE_MARK)
    if name and digits.isdigit():
        number = int(digits)
        if number < _END:
            return name, number
    return b"", 0
