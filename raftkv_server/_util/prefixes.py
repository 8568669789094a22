"""Turns prefixes into ranges of keys."""

from __future__ import annotations

__all__ = ["above_prefix"]


def above_prefix(prefix: bytes) -> bytes | None:
    """Return the least byte string above all that begin with `prefix`; None if there is none."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else None
