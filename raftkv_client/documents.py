"""Converts between JSON and the types that programs keep in it: pydantic's models, dataclasses, dates and UUIDs.

    json.dumps(order, default=to_plain)
    from_plain(json.loads(text), Order)

It knows a model by its methods, so the client needs no pydantic.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import date, time
from enum import Enum
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints
from uuid import UUID

__all__ = ["from_plain", "to_plain"]


def to_plain(value: Any) -> Any:
    """Return what stands in JSON for an object that `json` does not know. Raises TypeError or ValueError."""
    if hasattr(value, "model_dump_json") and not isinstance(value, type):
        text = value.model_dump_json(by_alias=True, round_trip=True)
        if '"**********"' in text and "Secret" in repr(value.model_dump()):
            raise ValueError(f"{type(value).__name__} masks its secrets in JSON; give them a `field_serializer`")
        return json.loads(text)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, UUID):
        return str(value)
    if isinstance(value, Enum):
        return value.value
    raise TypeError(
        f"json= cannot store a {type(value).__name__}; convert it to text, a number, a list, a dict, a dataclass or "
        "a model of pydantic 2"
    )


def from_plain(plain: Any, kind: Any, place: str = "the value") -> Any:
    """Convert parsed JSON to a type. Raises ValueError if it does not fit, and TypeError for an unknown type."""
    origin, arguments = get_origin(kind) or kind, get_args(kind)
    if origin in (Union, UnionType):
        for each in arguments:
            with suppress(ValueError):  # the error below names all of them
                return from_plain(plain, each, place)
    elif origin in (Any, object) or (origin is Literal and plain in arguments):
        return plain
    elif hasattr(kind, "model_validate_json"):
        return kind.model_validate_json(json.dumps(plain))
    elif isinstance(origin, type) and dataclasses.is_dataclass(origin):
        return _to_dataclass(_expect(plain, dict, place), origin, place)
    elif origin in (list, tuple, dict, Sequence, Mapping):
        return _to_container(plain, origin, arguments, place)
    elif origin is not Literal:
        with suppress(ValueError):
            return _to_scalar(plain, kind)
    raise _misfit(plain, kind, place)


def _to_dataclass(plain: dict[str, Any], kind: Any, place: str) -> Any:
    """Unknown fields are ignored, so that an older program can read what a newer one wrote."""
    hints, given = get_type_hints(kind), {}
    for field in dataclasses.fields(kind):
        if field.init and field.name in plain:
            given[field.name] = from_plain(plain[field.name], hints[field.name], f"{place}.{field.name}")
        elif field.init and field.default is field.default_factory is dataclasses.MISSING:
            raise ValueError(f"{place} lacks the field {field.name!r} of {kind.__name__}")
    return kind(**given)


def _to_container(plain: Any, origin: Any, arguments: Sequence[Any], place: str) -> Any:
    if origin in (dict, Mapping):
        keys, values = arguments or (str, Any)
        return {
            int(name) if keys is int else from_plain(name, keys, place): from_plain(
                each, values, f"{place}[{name!r}]"
            )
            for name, each in _expect(plain, dict, place).items()
        }
    items = _expect(plain, list, place)
    is_fixed = origin is tuple and arguments and ... not in arguments
    kinds = arguments if is_fixed else [*(arguments or [Any])[:1]] * len(items)
    if len(kinds) != len(items):
        raise ValueError(f"{place} has {len(items)} items, not {len(kinds)}")
    converted = [from_plain(each, kinds[at], f"{place}[{at}]") for at, each in enumerate(items)]
    return tuple(converted) if origin is tuple else converted


def _to_scalar(plain: Any, kind: Any) -> Any:
    if kind in (str, int, float, bool, NoneType):
        if type(plain) is kind or (kind is float and type(plain) is int):
            return plain
    elif not (isinstance(kind, type) and issubclass(kind, date | time | UUID | Enum)):
        raise TypeError(f"JSON cannot be read into {kind!r}; use a model of pydantic for such types")
    elif issubclass(kind, Enum):
        return kind(plain)
    elif isinstance(plain, str):  # Python 3.10 does not know the suffix Z
        return kind(plain) if issubclass(kind, UUID) else kind.fromisoformat(plain.replace("Z", "+00:00"))
    raise ValueError(plain)


def _expect(plain: Any, kind: type, place: str) -> Any:
    if type(plain) is not kind:
        raise _misfit(plain, kind, place)
    return plain


def _misfit(plain: Any, kind: Any, place: str) -> ValueError:
    """Leave the value out, as it may be a secret."""
    wanted = kind.__name__ if isinstance(kind, type) else kind
    return ValueError(f"{place} is a {type(plain).__name__} that does not fit {wanted}")
