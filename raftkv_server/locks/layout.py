"""The key layout of locks: each holder or waiter has a key (a claim) `locks/NAME/LEASE`.

The lease id is hexadecimal. The value is a JSON document that describes the client.
"""

from __future__ import annotations

from itertools import takewhile
from typing import NamedTuple

import msgspec
from msgspec import Struct

from raftkv_core import commands, limits
from raftkv_core.commands import Operation, Outcome, decode_record
from raftkv_core.commands.typed.keys import is_claim
from raftkv_core.errors import InvalidRequest, Refused
from raftkv_core.interfaces.transport import Record
from raftkv_core.limits import LONG_KEY_BYTES_MAX

__all__ = [
    "Claim",
    "HolderInfo",
    "decode_claim",
    "end_of",
    "escape_name",
    "foreign_key_error",
    "holding",
    "is_bare_claim",
    "is_claim",
    "is_foreign_key",
    "listed_claims",
    "name_of",
    "prefix_of",
    "put_and_list",
]

LEASE_DIGITS_MAX = 16
LISTED_MAX = limits.COMMAND_REPLACED_BYTES_MAX // limits.VALUE_BYTES_MAX - 2
"""Maximum queue entries that an acquire transaction reads back. That many values of 1 MiB fit a command's limits."""


class HolderInfo(Struct, omit_defaults=True):
    """Describes a lock's holder or waiter, for other clients.

    Any field may be missing, because other clients write other values.
    """

    holder: str = ""
    """The name that the client gave itself."""
    address: str = ""
    """The address that the request came from."""
    since: float = 0.0
    """When the client joined the queue or, once it holds the lock, when it acquired it.

    In seconds since 1970, by the clock of the node that took the request.
    """
    holders: int = 1
    """The semaphore's maximum number of holders."""
    request: str = ""
    """Identifies the latest request for this claim; earlier ones no longer control it."""
    shared: bool = False
    """Whether the claim holds a lock together with other shared claims, as a reader does."""


class Claim(NamedTuple):
    key: bytes
    lease: int
    token: int
    """The fencing token: the revision that created the key. A later holder has a higher token."""
    who: HolderInfo


def holding(claims: list[Claim]) -> list[Claim]:
    """Return the current holders, given a lock's whole queue, oldest first."""
    if claims and not claims[0].who.shared:
        return claims[: claims[0].who.holders]
    return list(takewhile(lambda claim: claim.who.shared, claims))


def escape_name(name: bytes) -> bytes:
    """Escape a lock name, or a prefix of one, for use in a key.

    A `/` is escaped, because the keys of the lock `a/b` would otherwise fall under the prefix of `a`.
    """
    return name.replace(b"%", b"%25").replace(b"/", b"%2F")


def name_of(kind: bytes, prefix: bytes) -> str | None:
    """Return the lock name that a key prefix encodes; None if it encodes no valid name."""
    escaped = prefix[len(kind) + 1 : -1]
    name = escaped.replace(b"%2F", b"/").replace(b"%25", b"%").decode(errors="replace")
    return name if name and escape_name(name.encode()) == escaped else None


def prefix_of(kind: bytes, name: str) -> bytes:
    """Return the key prefix under which the lock `name` stores its holders and waiters."""
    escaped = escape_name(name.encode())
    if not escaped:
        raise InvalidRequest("the lock or election name must not be empty", code="empty_name")

    prefix = kind + b"/" + escaped + b"/"
    if len(prefix) + LEASE_DIGITS_MAX > LONG_KEY_BYTES_MAX:
        raise InvalidRequest(
            f"the name is too long: it has {len(escaped)} bytes, but at most "
            f"{LONG_KEY_BYTES_MAX - LEASE_DIGITS_MAX - len(kind) - 2} are allowed",
            code="name_too_long",
        )

    return prefix


def end_of(prefix: bytes) -> bytes:
    """Return the exclusive range end for a key prefix that ends in `/`."""
    return prefix[:-1] + b"0"


def put_and_list(put: Operation, prefix: bytes) -> bytes:
    """Build a transaction that joins a lock's queue and reads the queue back.

    A separate read would have to wait for a storage commit.
    """
    return commands.txn([], [put, commands.op_get(prefix, end_of(prefix), limit=LISTED_MAX)])


def listed_claims(outcome: Outcome) -> list[tuple[bytes, Record]] | None:
    """Extract a lock's queue, as (key, record) pairs, from the result of a `put_and_list` transaction.

    Returns None if the list may be truncated, or if the transaction had only the put.
    """
    _succeeded, (_previous, *listings) = outcome.payload
    if not listings:
        return None
    rows = listings[0]
    return [(key, decode_record(row)) for key, row in rows] if len(rows) < LISTED_MAX else None


def is_bare_claim(key: bytes, value: bytes, lease: int) -> bool:
    """Return whether a put writes a lock key that carries no application data.

    Its value is empty, as in etcd's locks, or exactly what `Claims` writes.
    """
    if not is_claim(key, value, lease):
        return False
    try:
        who = msgspec.json.decode(value, type=HolderInfo)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return not value
    return bool(who.request) and msgspec.json.encode(who) == value


def is_foreign_key(prefix: bytes, claim: Claim) -> bool:
    """Return whether a key below a lock's prefix does not end with the id of its lease, as a claim does."""
    return not claim.lease or claim.key[len(prefix) :] != b"%x" % claim.lease


def foreign_key_error(key: bytes) -> Refused:
    return Refused(
        f"the key {key.decode(errors='backslashreplace')!r} is under a lock's prefix but is not a lock key: it "
        "does not end with the id of its lease. Delete it, then retry",
        code="foreign_key",
    )


def decode_claim(key: bytes, record: Record) -> Claim:
    """Decode a lock's holder or waiter from its key and record. A value of another client becomes its name."""
    try:
        who = msgspec.json.decode(record.value, type=HolderInfo)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        who = HolderInfo(holder=record.value.decode(errors="replace"))
    return Claim(key, record.lease, record.create_revision, who)
