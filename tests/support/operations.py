"""Makes a valid example of any described operation, so that tests can go over all of them, new ones included."""

from __future__ import annotations

from typing import Any

import msgpack
from msgspec.structs import astuple, fields

from raftkv_core.commands.cluster_settings import DEFAULTS
from raftkv_core.commands.opcodes import NO_BASE
from raftkv_core.commands.typed.base import Sender, TypedCompare, TypedOperation
from raftkv_core.commands.typed.keys import Put
from raftkv_core.commands.typed.transactions import Transaction, WideTxn

KEY, LEASE = b"app/key", 7
"""The examples work on this key, whose value must be a number, and on this lease."""
SECOND_KEY = b"app/second"
"""Any other argument of bytes. It may be a value, or a further key."""

_BY_NAME = {
    "key": KEY,
    "end": KEY + b"\xff",
    "lease": LEASE,
    "leases": [LEASE],
    "ttl_ms": 60_000,
    "attributes": None,
    "compares": [],
    "then": [Put(KEY, b"22", 0, None, False)],
    "otherwise": [],
    "read": ["a*"],
    "write": [],
    "digest": bytes(32),
    "token_id": b"",
    "limits": {"reads": 5},
    "changes": {"history_revisions": 50},
    "settings": dict(DEFAULTS),
    "base": NO_BASE,
    "cluster_id": b"c" * 16,
    "history_id": b"h" * 16,
    "next_history_id": b"n" * 16,
    "formats": [1],
    "urls": ["http://n:1"],
    "digests": [1, 2],
    "interval_ms": 1_000,
    "ttls_ms": [60_000],
    "password_hash": "",
    "permission_rows": [[b"a", b"c", True]],
    "roles": [["readers", [[b"a", b"c", False]], ["bob"]]],
    "names": [["bob", ["a*"], [], False, "", ""]],
}
_BY_TYPE = {bytes: SECOND_KEY, int: 1, bool: False, str: "ann", bytes | None: SECOND_KEY, int | None: 1}
_CHANGE = {"revision": 4, "keys": [[KEY, b"22", 0, 1, 4, 2]]}
_EXCEPTIONS = {
    "MoveCopy": {**_CHANGE, "is_last": True},
    "MoveReplay": _CHANGE,
    "MoveEnd": {"revision": 3},
    "Put": {"lease": 0},
    "PutLeased": {"ttl_ms": 0},
    "LeaseGrant": {"lease": LEASE + 1},
}


def example_of(kind: type[TypedOperation], **arguments: Any) -> Any:
    """If a new argument does not fit `_BY_TYPE`, add it to `_BY_NAME`."""
    known = _BY_NAME | _EXCEPTIONS.get(kind.__name__, {}) | arguments
    return kind(*(known[each.name] if each.name in known else _BY_TYPE[each.type] for each in fields(kind)))


def encode(operation: TypedOperation, idempotency_key: bytes | None = None) -> bytes:
    """Encode an operation without a check. One that cannot stand alone gets a transaction around it."""
    if operation.sender is Sender.TRANSACTION:
        operation = WideTxn([], [operation], [])
    op, *arguments = _array_of(operation)
    return msgpack.packb([op, idempotency_key, *arguments])


def _array_of(part: Any) -> list[Any]:
    if isinstance(part, TypedCompare):
        return [*astuple(part)][: 4 if part.end is None else 5]
    arguments = astuple(part)
    if isinstance(part, Transaction):
        arguments = [[*map(_array_of, each)] if isinstance(each, list | tuple) else each for each in arguments]
    return [int(part.op), *arguments]
