"""Opcodes and other enums of encoded commands. All values are part of the format; `typed/` defines each operation."""

from __future__ import annotations

from bisect import bisect_left
from enum import EnumMeta, IntEnum
from typing import TYPE_CHECKING, Final, NamedTuple

from raftkv_core.errors import InvalidRequest

__all__ = ["NO_BASE", "Base", "Op", "Operator", "Target", "format_of"]


class Op(IntEnum):
    """The opcode of a command, or of an operation inside a transaction."""

    PUT = 1
    DELETE = 2
    TXN = 3
    COMPACT = 4
    SETTINGS = 5
    GENESIS = 6
    REPORT = 7
    TICK = 8
    SEAL = 9
    CHECK = 10
    LEASE_GRANT = 11
    LEASE_KEEPALIVE = 12
    LEASE_REVOKE = 13
    EXPIRE = 14
    GET = 15
    ADD = 16
    PUT_LEASED = 17
    TXN_LEASED = 18
    IN_TURN = 19
    """Wraps a command whose idempotency key contains a client sequence number: see `sequence_numbers.py`."""
    TXN_WIDE = 20
    RANGE = 21
    DELETE_RANGE = 22
    PUT_KEEPING = 23
    ADVERTISE = 24
    BY = 25
    """Wraps another command with the user who sent it: see `principal.py`."""
    NAME_ADD = 26
    NAME_REMOVE = 27
    NAMES_SEEN = 28
    FORMAT_5 = 29
    TIME = 30
    TXN_STRICT = 31
    NAME_ADD_UNTIL = 32
    RAISE_LIMITS = 33
    FORMAT_6 = 34
    QUOTA_SET = 35
    QUOTA_REMOVE = 36
    QUOTA_COUNT = 37
    NAME_LIMIT = 38
    NAME_ADD_BACKUP = 39
    NAME_REMOVE_BACKUP = 40
    FORMAT_7 = 41
    SKIP_REVISIONS = 42
    FORMAT_8 = 43
    NAME_ADD_EXCHANGED = 44
    TOKENS_REVOKE = 45
    MOVE_COPY = 46
    MOVE_REPLAY = 47
    MOVE_LEASES = 48
    MOVE_NAMES = 49
    MOVE_END = 50
    FORMAT_9 = 51
    USER_CREATE = 52
    USER_DELETE = 53
    PASSWORD_SET = 54
    ROLE_CREATE = 55
    ROLE_ADD = 56
    ROLE_DELETE = 57
    ROLE_GRANT = 58
    ROLE_REVOKE = 59
    PERMISSION_SET = 60
    PERMISSIONS_REMOVE = 61
    MOVE_ROLES = 62
    FORMAT_10 = 63
    EXPIRE_PART = 64


_LAST_OPERATIONS: Final = (
    Op.CHECK,
    Op.IN_TURN,
    Op.NAMES_SEEN,
    Op.RAISE_LIMITS,
    Op.NAME_REMOVE_BACKUP,
    Op.SKIP_REVISIONS,
    Op.MOVE_END,
    Op.MOVE_ROLES,
    Op.EXPIRE_PART,
)
"""The last operation of each released format, from 2 on. A released format never gains an operation."""


def format_of(op: int) -> int:
    """Return the data format version that introduced the opcode `op`.

    Members that read only older versions do not know the opcode.
    """
    return 2 + bisect_left(_LAST_OPERATIONS, op)


class Base(NamedTuple):
    """Fingerprint of the data that a store holds when a new Raft log (an epoch) starts.

    The `genesis` command compares it with each member's data. All zeros for an empty store.

    Together the fields cover everything that is kept from the previous epoch. The rest needs no comparison: members
    and the engine's state are dropped, changes are compacted, and `genesis` contains every setting.
    """

    revision: int = 0
    clock_ms: int = 0
    kv_digest: int = 0
    local_digest: int = 0
    """Hash of the idempotency keys and leases."""


NO_BASE: Final = Base()
"""The base of an empty store."""


class _UnknownEnumMember(InvalidRequest, AttributeError):
    """A misspelt member of `Target` or `Operator`."""


class _StrictEnumMeta(EnumMeta):
    """Enum metaclass that raises InvalidRequest, listing the valid names, for a misspelt member.

    A bare AttributeError in a transport would be reported to the client as an unknown outcome, although nothing was
    proposed.
    """

    def refusal(cls, given: str) -> InvalidRequest:
        names = ", ".join(f"{cls.__name__}.{name}" for name in cls.__members__)
        return _UnknownEnumMember(
            f"there is no compare {cls.__name__.lower()} {given}; use {names}", code="bad_compare"
        )

    if not TYPE_CHECKING:  # type checkers must still report the misspelling

        def __getattr__(cls, name: str) -> object:
            if not name[:1].isupper():
                raise AttributeError(name)
            if name in cls.__members__:  # Python 3.10 finds members here
                return cls.__members__[name]
            raise cls.refusal(name)


class Target(IntEnum, metaclass=_StrictEnumMeta):
    CREATE = 1
    MOD = 2
    VERSION = 3
    VALUE = 4
    LEASE = 5


class Operator(IntEnum, metaclass=_StrictEnumMeta):
    EQUAL = 1
    NOT_EQUAL = 2
    LESS = 3
    GREATER = 4
