"""A client's key prefix, which is added to the keys of requests and removed from the keys of results."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final, TypeVar

from raftkv_client.values import Data, field_of, octets, put_octets

__all__ = ["Namespace", "RelativeCondition", "is_fence"]

R = TypeVar("R", bound=Any)
_CLAIM_KEY: Final = r"(locks|elections)/[^/]+/[0-9a-f]{8,16}"


class RelativeCondition(dict[str, Any]):
    """A condition on a user's key that resembles a claim, such as `locks/day/20250101`. It gets the prefix."""


class Namespace:
    """Converts between relative and full keys. With an empty name, both are the same."""

    def __init__(self, name: str) -> None:
        if not isinstance(name, str):
            raise TypeError(f"namespace must be text, such as 'staging', not {name!r}")
        folder = name.partition("/")[0]
        if folder in ("locks", "elections", "semaphores"):
            raise ValueError(f"{folder}/ is reserved for the {folder} of all clients; choose another namespace")
        self.prefix = f"{name.removesuffix('/')}/" if name else ""
        self._encoded = octets(self.prefix)

    def expand_prefix(self, prefix: Data) -> bytes:
        return self._encoded + octets(prefix)

    def expand_key(self, key: Data) -> bytes:
        """Return the full key. An empty key stays empty, so that the store refuses it."""
        return self.expand_prefix(key) if key else octets(key)

    def expand_range(self, start: Data, end: Data) -> tuple[bytes, bytes]:
        """Return the full bounds of a range, in which an empty bound is open.

        The range excludes the key that equals the namespace's prefix, as that key has no relative name.
        """
        # A range that ends at the smallest key is empty in any store, so it needs no prefix.
        if not self.prefix or (not start and octets(end) == b"\0"):
            return octets(start), octets(end)
        # "0" is the character after "/", so this key sorts after the whole namespace.
        above_all = self._encoded[:-1] + b"0"
        return self.expand_key(start or b"\0"), self.expand_key(end) or above_all

    def expand_row(self, row: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return a condition or operation of a transaction with full keys."""
        if not isinstance(row, Mapping) or not _has_field(row, "key") or is_fence(row):
            # A fence is outside all namespaces, and a malformed row is left for the store to report.
            return row
        expanded = {name: field for name, field in row.items() if name.removesuffix("_base64") not in ("key", "end")}
        if _has_field(row, "end"):
            key, end = self.expand_range(field_of(row, "key"), field_of(row, "end"))
            put_octets(expanded, "end", end)
        else:
            key = self.expand_key(field_of(row, "key"))
        put_octets(expanded, "key", key)
        return expanded

    def strip_keys(self, records: list[R]) -> list[R]:
        """Return named tuples, such as entries, with a relative `key`."""
        if not self.prefix:
            return records
        return [each._replace(key=each.key.removeprefix(self.prefix)) for each in records]


def _has_field(row: Mapping[str, Any], name: str) -> bool:
    return row.get(name) is not None or row.get(f"{name}_base64") is not None


def is_fence(row: Mapping[str, Any]) -> bool:
    """Return whether a condition is a lock's fence, whose key is outside all namespaces.

    A fence has no marker, which the store would refuse. So a copy of it works in any client, and over plain HTTP.
    """
    if (row.get("target"), row.get("operator")) != ("create_revision", "=") or not row.get("value"):
        return False
    return not isinstance(row, RelativeCondition) and re.fullmatch(_CLAIM_KEY, row.get("key") or "") is not None
