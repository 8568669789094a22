"""Converts between JSON and the types that programs keep in it: pydantic's models, dataclasses, dates and UUIDs.

    json.dumps(to_plain(order))
    from_plain(json.loads(text), Order)

It knows a model by its methods, so the client needs no pydantic. Further types are left to `library_types.py`.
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

from raftkv_client.library_types import convert_by_library

__all__ = ["from_plain", "to_plain"]


def to_plain(value: Any) -> Any:
    """Recursively convert a value, including dict keys, to types that `json` can dump.

    Raises TypeError or ValueError.
    """
    if isinstance(value, str | int | float | NoneType):
        return value
    if isinstance(value, dict):
        return {
            to_plain(key) if isinstance(key, date | time | UUID | Enum) else key: to_plain(each)
            for key, each in value.items()
        }
    if isinstance(value, list | tuple):
        return [to_plain(each) for each in value]
    return _from_object(value)


def _from_object(value: Any) -> Any:
    """Convert a model, dataclass, date, UUID or enum to plain JSON types. Raises TypeError or ValueError."""
    if hasattr(value, "model_dump_json") and not isinstance(value, type):
        text = value.model_dump_json(by_alias=True, round_trip=True)
        if '"**********"' in text and "Secret" in repr(value.model_dump()):
            raise ValueError(f"{type(value).__name__} masks its secrets in JSON; give them a `field_serializer`")
        return json.loads(text)

    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: to_plain(getattr(value, field.name)) for field in dataclasses.fields(value)}
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, UUID):
        return str(value)
    if isinstance(value, Enum):
        return to_plain(value.value)

    raise TypeError(
        f"json= cannot store a {type(value).__name__}; convert it to text, a number, a list, a dict, a dataclass or "
        "a pydantic 2 model"
    )


def from_plain(plain: Any, kind: Any, place: str = "the value") -> Any:
    """Convert parsed JSON to a type. Raises ValueError if it does not fit, and TypeError for an unknown type."""
    origin = get_origin(kind) or kind
    arguments = get_args(kind)
    if origin in (Union, UnionType):
        return _to_union_member(plain, kind, place)
    if origin in (Any, object) or (origin is Literal and plain in arguments):
        return plain

    if hasattr(kind, "model_validate_json"):
        model = kind.model_validate_json(json.dumps(plain))
        _refuse_skipped_fields(model, plain)
        return model

    if isinstance(origin, type) and dataclasses.is_dataclass(origin):
        return _to_dataclass(_expect(plain, dict, place), origin, place)
    if origin in (list, tuple, dict, Sequence, Mapping):
        return _to_container(plain, origin, arguments, place)
    if origin is not Literal:
        with suppress(ValueError):
            return _to_leaf(plain, kind)
    raise _type_mismatch_error(plain, kind, place)


def _to_union_member(plain: Any, union: Any, place: str) -> Any:
    """Convert decoded JSON to one of the types in `union`.

    If several fit, choose the one that drops fewest fields.
    """
    kinds = get_args(union)
    fitting = []
    for kind in kinds:
        try:
            value = from_plain(plain, kind, place)
            kept_fields = 0
        except ValueError:  # the error below names all of them
            continue
        with suppress(TypeError, ValueError):  # it cannot be stored
            is_only_choice = {*kinds} <= {kind, NoneType}
            if is_only_choice:
                return value
            round_tripped = json.loads(json.dumps(to_plain(value)))
            if round_tripped == plain:
                return value
            kept_fields = _count_kept(plain, round_tripped)
        fitting.append((kept_fields, value))

    if not fitting:
        raise _type_mismatch_error(plain, union, place)
    return max(fitting, key=lambda each: each[0])[1]


def _count_kept(plain: Any, again: Any) -> int:
    """Count the fields of the JSON value `plain`, at any depth, that survive in its round-tripped copy `again`."""
    if isinstance(plain, dict) and isinstance(again, dict):
        return sum(1 + _count_kept(plain[name], again[name]) for name in plain.keys() & again.keys())
    return sum(map(_count_kept, plain, again)) if isinstance(plain, list) and isinstance(again, list) else 0


def _to_dataclass(plain: dict[str, Any], kind: Any, place: str) -> Any:
    """Build a dataclass from a JSON object. Unknown fields are ignored, so older programs can read newer data."""
    hints = get_type_hints(kind)
    init_arguments: dict[str, Any] = {}
    other_fields: dict[str, Any] = {}
    for field in dataclasses.fields(kind):
        if field.name in plain:
            value = from_plain(plain[field.name], hints[field.name], f"{place}.{field.name}")
            if field.init:
                init_arguments[field.name] = value
            else:
                other_fields[field.name] = value
        elif field.init and field.default is field.default_factory is dataclasses.MISSING:
            raise ValueError(f"{place} lacks the field {field.name!r} of {kind.__name__}")

    instance = kind(**init_arguments)
    for name, value in other_fields.items():
        object.__setattr__(instance, name, value)  # it may be frozen
    return instance


def _refuse_skipped_fields(value: Any, plain: Any) -> None:
    """Raise ValueError if pydantic silently used a default because a field's serialization alias cannot be read
    back.
    """
    if isinstance(value, list | tuple | dict) and isinstance(plain, list | dict):
        items = (each.values() if isinstance(each, dict) else each for each in (value, plain))
        for pair in zip(*items, strict=False):
            _refuse_skipped_fields(*pair)
    elif hasattr(value, "model_fields_set") and isinstance(plain, dict):
        for name, field in type(value).model_fields.items():
            stored = field.serialization_alias or name
            if stored not in plain:
                continue
            if stored != (field.validation_alias or name) and name not in value.model_fields_set:
                raise ValueError(
                    f"{type(value).__name__} writes {name!r} as {stored!r}, but reads it under another name; give "
                    "it one `alias` for both"
                )
            _refuse_skipped_fields(getattr(value, name), plain[stored])


def _to_container(plain: Any, origin: Any, arguments: Sequence[Any], place: str) -> Any:
    """Convert decoded JSON to a dict, list or tuple, whose item types are `arguments`."""
    if origin in (dict, Mapping):
        keys, values = arguments or (str, Any)
        return {
            _to_key(name, keys, place): from_plain(each, values, f"{place}[{name!r}]")
            for name, each in _expect(plain, dict, place).items()
        }

    items = _expect(plain, list, place)
    is_fixed = origin is tuple and arguments and ... not in arguments
    first_kind = arguments[0] if arguments else Any
    kinds = arguments if is_fixed else [first_kind] * len(items)
    if len(kinds) != len(items):
        raise ValueError(f"{place} has {len(items)} items, not {len(kinds)}")

    converted = [from_plain(each, kinds[at], f"{place}[{at}]") for at, each in enumerate(items)]
    return tuple(converted) if origin is tuple else converted


def _to_key(name: str, kind: Any, place: str) -> Any:
    """Convert a JSON object key, which is always a string, to the dict's key type."""
    with suppress(ValueError):
        return from_plain(name, kind, place)
    with suppress(ValueError):
        return from_plain(json.loads(name), kind, place)
    raise _type_mismatch_error(name, kind, f"a key of {place}")


def _to_leaf(plain: Any, kind: Any) -> Any:
    """Convert decoded JSON to a scalar, enum, UUID, date or time, or by a library to any other type.

    Raises ValueError if it does not fit.
    """
    if kind in (str, int, float, bool, NoneType):
        if type(plain) is kind or (kind is float and type(plain) is int):
            return plain
        raise ValueError(plain)

    is_known_type = isinstance(kind, type) and issubclass(kind, date | time | UUID | Enum)
    if not is_known_type:
        value = convert_by_library(plain, kind)
        _refuse_skipped_fields(value, plain)
        return value

    if issubclass(kind, Enum):
        return kind(plain)
    if not isinstance(plain, str):
        raise ValueError(plain)
    if issubclass(kind, UUID):
        return kind(plain)
    return kind.fromisoformat(plain.replace("Z", "+00:00"))  # Python 3.10 does not know the suffix Z


def _expect(plain: Any, kind: type, place: str) -> Any:
    if type(plain) is not kind:
        raise _type_mismatch_error(plain, kind, place)
    return plain


def _type_mismatch_error(plain: Any, kind: Any, place: str) -> ValueError:
    """Return the error for a type mismatch. It omits the value, which may be a secret."""
    wanted = kind.__name__ if isinstance(kind, type) else kind
    return ValueError(f"{place} is a {type(plain).__name__} that does not fit {wanted}")
