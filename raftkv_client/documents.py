"""Converts between JSON and the types that programs keep in it: pydantic's models, dataclasses, dates and UUIDs.

    json.dumps(to_plain(order))
    from_plain(json.loads(text), Order)

It knows a model by its methods, so the client needs no pydantic. Further types are left to `library_types.py`.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import date, time
from enum import Enum
from functools import lru_cache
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
            # `json` itself converts or rejects keys of other types.
            to_plain(key) if isinstance(key, date | time | UUID | Enum) else key: to_plain(each)
            for key, each in value.items()
        }
    if isinstance(value, list | tuple):
        return [to_plain(each) for each in value]
    return _object_to_plain(value)


def _object_to_plain(value: Any) -> Any:
    """Convert a model, dataclass, date, UUID or enum to plain JSON types. Raises TypeError or ValueError."""
    is_pydantic_model = hasattr(value, "model_dump_json") and not isinstance(value, type)
    if is_pydantic_model:
        return _model_to_plain(value)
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


def _model_to_plain(model: Any) -> Any:
    """Convert a pydantic model to plain JSON types. Raises ValueError if a secret would be stored as asterisks."""
    text = model.model_dump_json(by_alias=True, round_trip=True)
    has_masked_secret = '"**********"' in text and "Secret" in repr(model.model_dump())
    if has_masked_secret:
        raise ValueError(f"{type(model).__name__} masks its secrets in JSON; give them a `field_serializer`")
    return json.loads(text)


def from_plain(plain: Any, kind: Any, place: str = "the value") -> Any:
    """Convert the parsed JSON `plain` to the type `kind`. `place` describes the value in error messages.

    Raises ValueError if the value does not fit, and TypeError for an unsupported type.
    """
    origin = get_origin(kind) or kind
    type_arguments = get_args(kind)
    if origin in (Union, UnionType):
        return _to_union_member(plain, kind, place)
    if origin is Literal and plain not in type_arguments:
        raise _type_mismatch_error(plain, kind, place)
    if origin in (Any, object, Literal):
        return plain

    is_pydantic_model = hasattr(kind, "model_validate_json")
    if is_pydantic_model:
        model = kind.model_validate_json(json.dumps(plain))
        _refuse_skipped_fields(model, plain)
        return model

    if isinstance(origin, type) and dataclasses.is_dataclass(origin):
        return _to_dataclass(_require_json_type(plain, dict, place), origin, place)
    if origin in (list, tuple, dict, Sequence, Mapping):
        return _to_container(plain, origin, type_arguments, place)
    # The original error is dropped, since it may quote a secret value.
    with suppress(ValueError):
        return _to_leaf(plain, kind)
    raise _type_mismatch_error(plain, kind, place)


def _to_union_member(plain: Any, union: Any, place: str) -> Any:
    """Convert the parsed JSON `plain` to the member of `union` that loses the least data.

    Each candidate is converted back to JSON. The first that reproduces `plain` wins, or else the one that keeps the
    most fields. `place` describes the value in error messages.
    """
    member_types = get_args(union)
    candidates = []
    for member_type in member_types:
        try:
            value = from_plain(plain, member_type, place)
        except ValueError:
            continue

        kept_fields = 0
        # A value that cannot be converted back to JSON is still a candidate, with the lowest score.
        with suppress(TypeError, ValueError):
            is_only_type_besides_none = {*member_types} <= {member_type, NoneType}
            if is_only_type_besides_none:
                return value
            round_tripped = json.loads(json.dumps(to_plain(value)))
            if round_tripped == plain:
                return value
            kept_fields = _count_kept_fields(plain, round_tripped)
        candidates.append((kept_fields, value))

    if not candidates:
        raise _type_mismatch_error(plain, union, place)
    _most_kept_fields, best_value = max(candidates, key=lambda candidate: candidate[0])
    return best_value


def _count_kept_fields(plain: Any, again: Any) -> int:
    """Count the fields of the JSON value `plain`, at any depth, that survive in its round-tripped copy `again`."""
    if isinstance(plain, dict) and isinstance(again, dict):
        return sum(1 + _count_kept_fields(plain[name], again[name]) for name in plain.keys() & again.keys())
    return sum(map(_count_kept_fields, plain, again)) if isinstance(plain, list) and isinstance(again, list) else 0


def _to_dataclass(plain: dict[str, Any], kind: Any, place: str) -> Any:
    """Build the dataclass `kind` from a JSON object. `place` describes the object in error messages.

    Unknown fields are ignored, so that older programs can read newer data.
    """
    field_types = _field_types_of(kind)
    init_arguments: dict[str, Any] = {}
    non_init_values: dict[str, Any] = {}
    for field in dataclasses.fields(kind):
        if field.name not in plain:
            has_default = field.default is not dataclasses.MISSING or field.default_factory is not dataclasses.MISSING
            if field.init and not has_default:
                raise ValueError(f"{place} lacks the field {field.name!r} of {kind.__name__}")
            continue
        value = from_plain(plain[field.name], field_types[field.name], f"{place}.{field.name}")
        if field.init:
            init_arguments[field.name] = value
        else:
            non_init_values[field.name] = value

    instance = kind(**init_arguments)
    for name, value in non_init_values.items():
        # A plain `setattr` would fail on a frozen dataclass.
        object.__setattr__(instance, name, value)
    return instance


@lru_cache
def _field_types_of(kind: Any) -> dict[str, Any]:
    """Evaluate the annotations of a dataclass, which takes much longer than building an instance."""
    return get_type_hints(kind)


def _refuse_skipped_fields(parsed: Any, json_data: Any) -> None:
    """Raise ValueError if pydantic ignored a stored field, at any depth, while parsing `json_data` into `parsed`.

    An ignored field silently gets its default, so writing the model back would lose the stored value.
    """
    if isinstance(parsed, list | tuple | dict) and isinstance(json_data, list | dict):
        for parsed_item, json_item in zip(_elements(parsed), _elements(json_data), strict=False):
            _refuse_skipped_fields(parsed_item, json_item)
        return

    is_pydantic_model = hasattr(parsed, "model_fields_set")
    if not is_pydantic_model or not isinstance(json_data, dict):
        return

    for name, field in type(parsed).model_fields.items():
        written_as = field.serialization_alias or name
        if written_as not in json_data:
            continue
        read_as = field.validation_alias or name
        if written_as != read_as and name not in parsed.model_fields_set:
            raise ValueError(
                f"{type(parsed).__name__} writes {name!r} as {written_as!r}, but reads it under another name; give "
                "it one `alias` for both"
            )
        _refuse_skipped_fields(getattr(parsed, name), json_data[written_as])


def _elements(container: list[Any] | tuple[Any, ...] | dict[Any, Any]) -> Iterable[Any]:
    """Return a sequence's items or a dict's values."""
    return container.values() if isinstance(container, dict) else container


def _to_container(plain: Any, origin: Any, type_arguments: Sequence[Any], place: str) -> Any:
    """Convert the parsed JSON `plain` to the dict, list or tuple type `origin[type_arguments]`.

    `place` describes the value in error messages.
    """
    if origin in (dict, Mapping):
        key_type, value_type = type_arguments or (str, Any)
        return {
            _to_key(name, key_type, place): from_plain(value, value_type, f"{place}[{name!r}]")
            for name, value in _require_json_type(plain, dict, place).items()
        }

    items = _require_json_type(plain, list, place)
    is_fixed_length_tuple = origin is tuple and type_arguments and ... not in type_arguments
    if is_fixed_length_tuple:
        item_types = type_arguments
        if len(item_types) != len(items):
            raise ValueError(f"{place} has {len(items)} items, not {len(item_types)}")
    else:
        item_type = type_arguments[0] if type_arguments else Any
        item_types = [item_type] * len(items)

    converted = [from_plain(item, item_types[index], f"{place}[{index}]") for index, item in enumerate(items)]
    return tuple(converted) if origin is tuple else converted


def _to_key(name: str, kind: Any, place: str) -> Any:
    """Convert a JSON object key, which is always a string, to the dict's key type."""
    with suppress(ValueError):
        return from_plain(name, kind, place)
    with suppress(ValueError):
        return from_plain(json.loads(name), kind, place)
    raise _type_mismatch_error(name, kind, f"a key of {place}")


def _to_leaf(plain: Any, kind: Any) -> Any:
    """Convert the parsed JSON `plain` to `kind`: a scalar, enum, UUID, date or time. Raises ValueError on a mismatch.

    Any other type is left to pydantic or msgspec.
    """
    if kind in (str, int, float, bool, NoneType):
        # The types are compared exactly, so that a bool does not pass as an int. An int does pass as a float.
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
    # Python 3.10 cannot parse the suffix Z.
    return kind.fromisoformat(plain.replace("Z", "+00:00"))


def _require_json_type(plain: Any, kind: type, place: str) -> Any:
    if type(plain) is not kind:
        raise _type_mismatch_error(plain, kind, place)
    return plain


def _type_mismatch_error(plain: Any, kind: Any, place: str) -> ValueError:
    """Return the error for a type mismatch. It omits the value, which may be a secret."""
    wanted = kind.__name__ if isinstance(kind, type) else kind
    return ValueError(f"{place} is a {type(plain).__name__} that does not fit {wanted}")
