"""Functions that make the parts of a transaction.

```
db.txn(
    [compare("stock/pears", "version", ">", 0)],
    [add("stock/pears", -1), put("sold/17", "pears")],
    [get(prefix="stock/")],
)
```
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Mapping
from typing import Any, Final, Literal

from raftkv_client.connections.http_codec import Response, document
from raftkv_client.errors import InvalidRequest, OutcomeUnknown
from raftkv_client.namespace import RelativeCondition, is_fence
from raftkv_client.values import (
    Data,
    Leased,
    Seconds,
    Transacted,
    entry_of,
    key_after_prefix,
    lease_id,
    octets,
    put_octets,
    seconds,
    value_of,
)

__all__ = ["Compare", "Operation", "add", "compare", "delete", "get", "put", "unchanged"]

Compare = Mapping[str, Any]
"""A condition: the result of `compare` or `unchanged`, or the `fence` of a lock."""
Operation = Mapping[str, Any]
"""The result of `put`, `delete`, `get` or `add`."""
_NO_LEASE: Final = 0
_FIRST_KEY: Final = b"\0"
_TEXT_BYTES_MAX: Final = 256 << 10
"""Longer values are sent as base64: JSON's escapes can make text six times as long, and too large for a request."""


def compare(
    key: Data,
    target: Literal["value", "mod_revision", "create_revision", "version", "lease"],
    operator: Literal["=", "!=", "<", ">"],
    value: Data | int | Leased | None,
    *,
    end: Data | None = None,
) -> Compare:
    """Make a condition. For a key that does not exist, the revisions and the version are 0.

    For the target `lease`, pass what `put` accepts: a lease, a lock, a lease's id, or None for no lease.

    Values are compared byte by byte, so "10" is less than "9". A number for the target `value` raises InvalidRequest.
    To limit a counter, use `Client.add` with `at_most` or `at_least`.

    end: the condition must hold for every key from `key` up to `end`, exclusive. See `unchanged` for the target
        `mod_revision`, which then takes only the operator `<`.
    """
    if target == "value" and isinstance(value, int | float):
        raise InvalidRequest(
            "values are compared byte by byte, not as numbers. To limit a counter, use `add(key, at_most=…)` or "
            "`at_least`; to test for one value, pass it as text",
            code="malformed_body",
        )
    if target == "lease" and not isinstance(value, bytes | int):
        value = _NO_LEASE if value is None else lease_id(value)
    row = _row(key, target=target, operator=operator, value=value, end=end)
    return RelativeCondition(row) if is_fence(row) else row


def unchanged(prefix: Data, *, since: int) -> Compare:
    """Make the condition that no key with the prefix was created, changed or deleted after the revision `since`.

    It fails if the history no longer has that revision. The same transaction cannot compare the `mod_revision` of
    single keys; compare their `version` and `create_revision` instead.
    """
    start, end = _prefix_range(prefix)
    return compare(start, "mod_revision", "<", since + 1, end=end)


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


def delete(key: Data | None = None, *, end: Data | None = None, prefix: Data | None = None) -> Operation:
    """Remove a key, all keys from `key` up to `end`, exclusive, or all keys that begin with `prefix`."""
    if prefix is not None and not prefix:
        raise ValueError("an empty prefix would remove every key; use `delete_range(start='')` if you mean that")
    key, end = _key_range(key, end, prefix)
    return _row(key, op="delete", end=end)


def get(key: Data | None = None, *, end: Data | None = None, prefix: Data | None = None, limit: int = 0) -> Operation:
    """Read a key, all keys from `key` up to `end`, exclusive, or all keys that begin with `prefix`.

    limit: the most keys to return; 0: as many as a transaction may touch.
    """
    key, end = _key_range(key, end, prefix)
    return _row(key, op="get", end=end, limit=limit)


def _key_range(key: Data | None, end: Data | None, prefix: Data | None) -> tuple[Data, Data | None]:
    """Return the key and the end of an operation that names either a key or a prefix. Raises TypeError."""
    if prefix is None and key is not None:
        return key, end
    if prefix is None or key is not None or end is not None:
        raise TypeError("pass either a key, with or without `end`, or a `prefix`")
    return _prefix_range(prefix)


def _prefix_range(prefix: Data) -> tuple[bytes, bytes]:
    """Return the first key and the end of the keys with a prefix. An empty end means up to the last key."""
    encoded = bytes(octets(prefix))
    return encoded or _FIRST_KEY, key_after_prefix(encoded) or b""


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


def leases_of_all_writes(transaction: Any) -> set[str]:
    """Return the leases of a transaction's writes. Empty if any write has no lease, or the document is malformed."""
    try:
        return {each["lease"] for branch in ("then", "else") for each in transaction[branch] if each["op"] != "get"}
    except (KeyError, TypeError):
        return set()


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
