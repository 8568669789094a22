"""Immutable snapshots of the client's local cache of a key prefix (`View`), and drafts of the next snapshot."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from types import MappingProxyType
from typing import Generic, TypeVar, cast

__all__ = ["Draft", "Snapshot"]

V = TypeVar("V")


class Snapshot(Mapping[str, V]):
    """An immutable mapping of the cached keys, without their common prefix, to their values at one revision."""

    def __init__(
        self, revision: int, values: Mapping[str, V], stored: Mapping[str, bytes], errors: Mapping[str, Exception]
    ) -> None:
        self.revision = revision
        self.errors = errors
        """For each key whose stored value cannot be decoded, the exception that `decode` raised."""
        self._values = values
        self._stored = stored

    def __getitem__(self, name: str) -> V:
        return self._values[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)

    def __repr__(self) -> str:
        return f"<Snapshot of {len(self)} keys at revision {self.revision}>"

    def _at(self, revision: int) -> Snapshot[V]:
        """Return the same keys for a later revision, without copying them."""
        return Snapshot(revision, self._values, self._stored, self.errors)


class Draft(Generic[V]):
    """A mutable copy of a snapshot. Readers see none of its changes before `finish`."""

    def __init__(self, base: Snapshot[V], decode: Callable[[bytes], V], *, in_place: bool = False) -> None:
        """Start a draft as a copy of the snapshot `base`. With `in_place`, modify `base` itself instead."""
        self._decode = decode
        self._values = cast("dict[str, V]", base._values) if in_place else dict(base._values)
        self._errors = dict(base.errors)
        self.stored = cast("dict[str, bytes]", base._stored) if in_place else dict(base._stored)
        self.changed: set[str] = set()
        """The keys, without their prefix, that were added, changed or deleted."""

    def put(self, name: str, value: bytes) -> None:
        """Set a key. If the new value cannot be decoded, record the error and keep the last valid value."""
        if self.stored.get(name) == value:
            return
        self.stored[name] = value
        try:
            self._values[name] = self._decode(value)
        except Exception as error:  # noqa: BLE001 - the caller's function may raise anything
            _drop_tracebacks(error)
            self._errors[name] = error
        else:
            self._errors.pop(name, None)
            self.changed.add(name)

    def delete(self, name: str) -> None:
        self.stored.pop(name, None)
        self._errors.pop(name, None)
        if name in self._values:
            del self._values[name]
            self.changed.add(name)

    def finish(self, revision: int) -> Snapshot[V]:
        return Snapshot(revision, self._values, self.stored, MappingProxyType(self._errors))


def _drop_tracebacks(error: BaseException) -> None:
    """Clear the tracebacks of an exception chain, which would keep all earlier snapshots in memory."""
    if error.__traceback__ is not None:
        error.__traceback__ = None
        for other in (error.__cause__, error.__context__):
            if other is not None:
                _drop_tracebacks(other)
