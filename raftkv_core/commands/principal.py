"""Marks a command with the user who sent it: `[BY, principal, command]`.

The principal is the version of the user's rights (8 bytes), then the user's name. The rights version changes whenever
the user loses a right or a credential. A worker checks a command against the rules that it knows, and apply refuses
the command if their version is outdated. So no write is applied after the entry that withdrew its right, and apply
need not check keys again.

From format 6 on, a principal with version 0 is a label: it names the admin of a token file for the audit log, and the
command is otherwise one without a user.

From format 7 on, a zero byte and the person behind a shared name may follow the principal, for the audit log.
"""

from __future__ import annotations

from typing import Final

from raftkv_core.commands.operations import Op

__all__ = [
    "LABELS_FORMAT",
    "PERSONS_FORMAT",
    "PRINCIPAL_HEAD",
    "PRINCIPAL_OFFSET",
    "as_principal",
    "encode_principal",
    "is_label",
    "person_of",
    "principal_head",
    "split_principal",
    "split_user",
    "user_of",
    "without_person",
]

PRINCIPAL_HEAD: Final = bytes((0x93, Op.BY, 0xC4))
"""The length of the principal follows, in one byte."""
PRINCIPAL_OFFSET: Final = len(PRINCIPAL_HEAD) + 1
"""Offset at which the principal begins."""
_VERSION_BYTES: Final = 8
_NO_VERSION: Final = bytes(_VERSION_BYTES)
LABELS_FORMAT: Final = 6
PERSONS_FORMAT: Final = 7
_NAME_OFFSET: Final = PRINCIPAL_OFFSET + _VERSION_BYTES


def encode_principal(name: str, rights_version: int) -> bytes:
    return rights_version.to_bytes(_VERSION_BYTES, "big") + name.encode()


def user_of(principal: bytes) -> str:
    """Return the name of a principal's user; "" for b""."""
    return principal[_VERSION_BYTES:].decode(errors="replace")


def principal_head(principal: bytes, person: str = "") -> bytes:
    """Return the bytes that precede each command of a principal. A long person is cut."""
    if person:
        principal = (principal + b"\0" + person.encode())[:255]
    return PRINCIPAL_HEAD + bytes((len(principal),)) + principal


def as_principal(principal: bytes, command: bytes) -> bytes:
    """Return the command as sent by that principal; unchanged for b""."""
    return principal_head(principal) + command if principal else command


def split_principal(data: bytes) -> tuple[bytes, bytes]:
    """Return the principal and the command itself; b"" and `data` if it has no principal."""
    if data[:3] != PRINCIPAL_HEAD or len(data) < PRINCIPAL_OFFSET or not data[3]:
        return b"", data
    inner = PRINCIPAL_OFFSET + data[3]
    end = data.find(0, _NAME_OFFSET, inner)
    return data[PRINCIPAL_OFFSET : inner if end < 0 else end], data[inner:]


def person_of(data: bytes) -> str:
    """Return the person who sent a command; "" if it names none."""
    if data[:3] != PRINCIPAL_HEAD or len(data) < _NAME_OFFSET:
        return ""
    return data[_NAME_OFFSET : PRINCIPAL_OFFSET + data[3]].partition(b"\0")[2].decode(errors="replace")


def without_person(data: bytes) -> bytes:
    return as_principal(*split_principal(data)) if person_of(data) else data


def is_label(principal: bytes) -> bool:
    return principal.startswith(_NO_VERSION)


def split_user(data: bytes) -> tuple[bytes, bytes]:
    """Like `split_principal`, but a label counts as no principal."""
    principal, command = split_principal(data)
    return b"" if is_label(principal) else principal, command
