"""Keys, values and the records that calls return.

Calls accept keys and values as text or bytes. They return keys as text, and values as bytes with a `text` property. A
key may be any bytes: those that are not UTF-8 are returned with surrogate escapes, as Python does for file names, and
name the same key when passed back.
"""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Literal, NamedTuple, Protocol, TypeVar, cast, overload

__all__ = [
    "Change",
    "Data",
    "Duration",
    "Entry",
    "Leased",
    "Line",
    "Seconds",
    "Transacted",
    "entry_of",
    "field_of",
    "key_after_prefix",
    "lease_id",
    "octets",
    "put_octets",
    "seconds",
    "value_of",
]

Data = str | bytes
T = TypeVar("T")
_Type = type[T]
"""An alias of `type[T]`, because the field `Change.type` hides the builtin."""


class Duration(Protocol):
    """A `datetime.timedelta`. Naming that class would slow down the start of every command."""

    def total_seconds(self) -> float: ...


Seconds = float | Duration


class Leased(Protocol):
    """A lease, or an object with one, such as a lock. Keys can be tied to it."""

    @property
    def lease(self) -> str: ...


class Entry(NamedTuple):
    """A key with its value and revisions."""

    key: str
    value: bytes
    revision: int
    """The revision of its last change."""
    content_type: str = ""
    created: int | None = None
    """The revision that created the key."""
    version: int | None = None
    """The number of times it was written since then, counting its creation."""
    lease: str | None = None
    """The id of the lease that the key is attached to. A key that was put with a `ttl` has a lease too."""
    writer: str = ""
    """The user who wrote it last; empty if the request was not authenticated as a user."""

    @property
    def text(self) -> str:
        """The value as text. Raises UnicodeDecodeError if it is not UTF-8."""
        return self.value.decode()

    @overload
    def json(self, kind: _Type[T]) -> T: ...

    @overload
    def json(self, kind: Any = ...) -> Any: ...

    def json(self, kind: Any = Any) -> Any:
        """Parse the value as JSON. Raises ValueError if it is not JSON, or does not fit `kind`.

        A `NewType`, a `NamedTuple` or a `TypedDict` needs msgspec or pydantic 2, and a `Counter` or an `OrderedDict`
        needs pydantic. Stored fields that `kind` does not declare are dropped. A model of pydantic is stored under
        its aliases, so give a field a plain `alias`, and not only one for serialization or for validation.

        kind: the type to return, such as a model of pydantic, a dataclass, `date` or `list[UUID]`.
        """
        return _parse_json(self.value, kind)


class Change(NamedTuple):
    """A change of one key, as reported by a watch."""

    type: Literal["put", "delete"]
    key: str
    value: bytes
    """Empty after a deletion."""
    revision: int
    caught_up: bool = False
    """True if this sums up several changes, because the store no longer keeps each of them."""
    previous: Entry | None = None
    """With `watch(previous=True)`, the key before this change. None for a new key, and if `caught_up` is true."""

    @property
    def text(self) -> str:
        """The value as text. Raises UnicodeDecodeError if it is not UTF-8."""
        return self.value.decode()

    @overload
    def json(self, kind: _Type[T]) -> T: ...

    @overload
    def json(self, kind: Any = ...) -> Any: ...

    def json(self, kind: Any = Any) -> Any:
        """Parse the value as JSON. Raises ValueError if it is not JSON, or does not fit `kind`.

        kind: the type to return, such as a model of pydantic, a dataclass, `date` or `list[UUID]`.
        """
        return _parse_json(self.value, kind)


class Line(NamedTuple):
    """The names of a lock's holders and of the clients waiting for it, both in order of arrival.

    It is false if the lock is free.
    """

    holders: list[str]
    waiting: list[str]

    def __bool__(self) -> bool:
        return bool(self.holders)


class Transacted(NamedTuple):
    """The result of a transaction. It is false if a condition did not hold."""

    succeeded: bool
    """Whether all conditions held."""
    revision: int
    results: list[Any]
    """One per operation: the entries of a get, the sum of an add, the number of keys a delete removed, else None."""

    def __bool__(self) -> bool:
        return self.succeeded


def lease_id(lease: str | Leased | None) -> str | None:
    """The id of a lease. Raises ValueError for a lease or lock that is not held, as it has none."""
    if lease is None or isinstance(lease, str):
        return lease
    if not lease.lease:
        raise ValueError(f"a {type(lease).__name__} is held only in its `with` block; put its keys there")
    return lease.lease


def octets(data: Data) -> bytes:
    """Encode text as UTF-8. Raises TypeError for other types, which would fail later with a vaguer message."""
    if isinstance(data, str):
        return data.encode("utf-8", "surrogateescape")
    if not isinstance(data, (bytes, bytearray, memoryview)):
        raise TypeError(
            f"keys and values must be text or bytes, not {type(data).__name__}: use str() or json.dumps()"
        )
    return data


def key_after_prefix(prefix: bytes) -> bytes | None:
    """Return the lowest key that sorts after all keys with the prefix, or None if there is no such key."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else None


def value_of(value: Data | None, document: Any) -> bytes:
    """Encode the `value` or the `json` of a put; `...` stands for no `json`. Raises TypeError or ValueError."""
    if (value is None) == (document is ...):
        raise TypeError("pass either a value as text or bytes, or json=")
    if value is not None:
        if not isinstance(value, (str, bytes, bytearray, memoryview)):
            raise TypeError(
                f"a value must be text or bytes, not {type(value).__name__}: use str(), or put(key, json=value)"
            )
        return octets(value)

    # TypeError means that the document contains types that `json` does not know, which are converted below.
    with suppress(TypeError):
        return _dump_json(document)
    from raftkv_client.documents import to_plain  # noqa: PLC0415 - its imports would slow down every start

    return _dump_json(to_plain(document))


def _dump_json(plain: Any) -> bytes:
    return json.dumps(plain, ensure_ascii=False, allow_nan=False).encode("utf-8", "backslashreplace")


def _parse_json(value: bytes, kind: Any) -> Any:
    if kind is Any:
        return json.loads(value)
    from raftkv_client.documents import from_plain  # noqa: PLC0415

    return from_plain(json.loads(value), kind)


def seconds(time: Seconds) -> float:
    """Convert a number or a `timedelta` to seconds."""
    total_seconds = getattr(time, "total_seconds", None)
    return float(total_seconds() if total_seconds else cast("float", time))


def put_octets(row: dict[str, Any], name: str, data: Data) -> None:
    """Add data to a JSON object: as text, or if it is not UTF-8, as base64 under `name_base64`."""
    given = octets(data)
    try:
        row[name] = given.decode()
    except UnicodeDecodeError:
        row[f"{name}_base64"] = b64encode(given).decode()


def field_of(row: Mapping[str, Any], name: str) -> bytes:
    """Read a JSON field as bytes, from `name` or `name_base64`; empty if both are missing."""
    text = row.get(name)
    return b64decode(row.get(f"{name}_base64", b"")) if text is None else text.encode()


def entry_of(row: Mapping[str, Any]) -> Entry:
    """Convert a row of a JSON response to an `Entry`."""
    return Entry(
        field_of(row, "key").decode("utf-8", "surrogateescape"),
        field_of(row, "value"),
        row["mod_revision"],
        row.get("content_type", ""),
        row["create_revision"],
        row["version"],
        row.get("lease"),
        row.get("writer", ""),
    )
