"""Formats invalid input for error messages: short, and without ever failing.

`repr` is not safe for arbitrary input. A thousand nested arrays exceed the recursion limit, an integer of 5,000
digits cannot be printed, and a text of one mebibyte would be echoed in the response.
"""

from __future__ import annotations

__all__ = ["safe_repr"]

_TEXT_MAX = 40


def safe_repr(value: object) -> str:
    """Return `repr(value)` for 64-bit numbers and short strings, and only the type name for anything else."""
    if (type(value) is int and value.bit_length() <= 64) or value is None or type(value) in (bool, float):
        return repr(value)
    if type(value) in (str, bytes) and len(value) <= _TEXT_MAX:  # type: ignore[arg-type]
        return repr(value)
    return f"a value of type {type(value).__name__}"
