"""Converts JSON to the types that `documents.py` does not support, using pydantic or msgspec if installed.

Neither reads all: msgspec lacks `Counter`, and before Python 3.12 pydantic refuses `typing.TypedDict`.
"""

from __future__ import annotations

import json
from contextlib import suppress
from functools import lru_cache
from typing import Any, TypeVar

from raftkv_client.forks import process_mutex

__all__ = ["convert_by_library"]


class _Unsupported(Exception):
    """The library does not know the type."""


def convert_by_library(plain: Any, kind: Any) -> Any:
    """Convert parsed JSON. Raises ValueError, which may quote the value, or TypeError if no library can do it."""
    # For a type variable, both libraries would return the JSON unconverted.
    if not isinstance(kind, TypeVar):
        for read in (_read_by_pydantic, _read_by_msgspec):
            with suppress(ImportError, _Unsupported):
                return read(json.dumps(plain), kind)
    raise TypeError(
        f"JSON cannot be read into {kind!r}; install msgspec or pydantic 2 for NewType, TypedDict and NamedTuple, "
        "and use a model of pydantic for other types. `json()` without a type returns the plain value"
    )


def _read_by_pydantic(text: str, kind: Any) -> Any:
    from pydantic import PydanticUserError  # noqa: PLC0415 - optional

    try:
        return _make_adapter(kind).validate_json(text, strict=True)
    except PydanticUserError as error:
        raise _Unsupported from error


@lru_cache
def _make_adapter(kind: Any) -> Any:
    from pydantic import TypeAdapter  # noqa: PLC0415 - optional

    return TypeAdapter(kind)


def _read_by_msgspec(text: str, kind: Any) -> Any:
    import msgspec  # noqa: PLC0415 - optional

    try:
        # Before 0.23, msgspec can crash the process if two threads analyze the same type at once.
        with process_mutex():
            decoder = msgspec.json.Decoder(kind, dec_hook=_read_model)
        return decoder.decode(text)
    except msgspec.DecodeError as error:
        # In some releases of msgspec, this error is not a ValueError.
        raise ValueError(str(error)) from error
    except TypeError as error:
        raise _Unsupported from error


def _read_model(kind: Any, plain: Any) -> Any:
    if not hasattr(kind, "model_validate_json"):
        raise _Unsupported
    return kind.model_validate_json(json.dumps(plain))
