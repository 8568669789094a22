"""Functions that make the parts of a transaction.

```
db.txn(
    [compare("stock/pears", "version", ">", 0)],
    [add("stock/pears", -1), put("sold/17", "pears")],
    [get("stock/", end="stock0")],
)
```
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Mapping
from typing import Any, Final, Literal

from raftkv_client.connections.http_codec import Response, document
from raftkv_client.errors import OutcomeUnknown
from raftkv_client.namespace import RelativeCondition, is_fence
from raftkv_client.values import Data, Leased, Seconds, Transacted, entry_of, lease_id, put_octets, seconds, value_of

__all__ = ["Compare", "Operation", "add", "compare", "delete", "get", "put"]

Compare = Mapping[str, Any]
"""A condition: the result of `compare`, or the `fence` of a lock."""
Operation = Mapping[str, Any]
"""The result of `put`, `delete`, `get` or `add`."""
_NO_LEASE: Final = 0
_TEXT_BYTES_MAX: Final = 256 << 10
"""Longer values are sent as base64: JSON's escapes can make text six times as long, and too large for a request."""


def compare(
    key: Data,
    target: Literal["value", "mod_revision", "create_revision", "version", "lease"],
    operator: Literal["=", "!=", "<", ">"],
    value: Data | int | Leased | None,
) -> Compare:
    """Make a condition. For a key that does not exist, the revisions and the version are 0.

    For the target `lease`, pass what `put` accepts: a lease, a lock, a lease's id, or None for no lease.
    """
    if target == "lease" and not isinstance(value, bytes | int):
        value = _NO_LEASE if value is None else lease_id(value)
    row = _row(key, target=target, operator=operator, value=value)
    return RelativeCondition(row) if is_fence(row) else row


def put(
    key: Data,
    value: Data | None = None,
    *,
    json: Any = ...,
    ttl: Seconds | None = None,
    lease: str | Leased | None = None,
) -> Operation:
    """Set a key. See `Client.put`."""
    return _row(
        key,
        op="put",
        value=value_of(value, json),
        content_type=None if json is ... else "application/json",
        ttl_s=None if ttl is None else seconds(ttl),
        lease=lease_id(lease),
    )


def add(key: Data, delta: int = 1) -> Operation:
    """Add to the number in a key."""
    return _row(key, op="add", delta=delta)


def delete(key: Data, *, end: Data | None = None) -> Operation:
    """Remove a key, or all keys from `key` up to `end`, exclusive."""
    return _row(key, op="delete", end=end)


def get(key: Data, *, end: Data | None = None, limit: int = 0) -> Operation:
    """Read a key, or all keys from `key` up to `end`, exclusive. `limit` 0: as many as a transaction may touch."""
    return _row(key, op="get", end=end, limit=limit)


def _row(key: Data, **fields: Any) -> dict[str, Any]:
    """Build the JSON object of a condition or operation, encoding its key and value and omitting fields of None."""
    row: dict[str, Any] = {}
    for name, field in {"key": key, **fields}.items():
        if name == "value" and isinstance(field, bytes) and len(field) > _TEXT_BYTES_MAX:
            # JSON escapes can make text six times as long, which could exceed the limit for a request.
            row["value_base64"] = b64encode(field).decode()
        elif name == "key" or (name in ("end", "value") and isinstance(field, str | bytes)):
            # This stores UTF-8 as text, and other bytes as base64. A condition's `value` may instead be a number.
            put_octets(row, name, field)
        elif field is not None:
            row[name] = field
    return row


def only_reads(transaction: Any) -> bool:
    """Return whether the document of a transaction has no write in any branch. False if it is malformed."""
    try:
        return all(each["op"] == "get" for branch in ("then", "else") for each in transaction.get(branch, ()))
    except (AttributeError, KeyError, TypeError):
        return False


def decode(answer: Response) -> Transacted:
    """Parse a transaction's response. Raises OutcomeUnknown for a retry whose results the store has not kept."""
    done = document(answer)
    if "succeeded" not in done:
        raise OutcomeUnknown(
            "the transaction was applied, but the response was lost, and the results were too large for the store to "
            "keep; read the keys again",
            code="outcome_forgotten",
            outcome="unknown",
        )
    results = [_result(each) for each in done["results"]]
    return Transacted(done["succeeded"], done["revision"], results)


def _result(result: Mapping[str, Any]) -> Any:
    if result["op"] == "get":
        return [entry_of(row) for row in result["rows"]]
    return result.get("value", result.get("deleted"))
