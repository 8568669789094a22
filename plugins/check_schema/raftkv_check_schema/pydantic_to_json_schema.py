"""Converts a pydantic model to a JSON Schema for settings stored as one key per field. Does not import pydantic."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from pkgutil import resolve_name
from typing import Any, Final

from raftkv_check_schema.validation import FOLDER
from raftkv_client import InvalidRequest

__all__ = ["import_model", "schema_of", "unchecked"]

_PART: Final = ".part"
_STRIPPED_KEYWORDS: Final = ("default", "examples", "description", "title", "discriminator")
"""Schema keywords to strip: they validate nothing, and some may contain secrets."""
_NOT_LINEAR: Final = re.compile(r"\(\?<?[=!]|\\[1-9]")


def import_model(name: str) -> Any:
    """Import `module:Class`, also from the current directory. Raises InvalidRequest."""
    sys.path.insert(0, "")
    try:
        model = resolve_name(name)
    except Exception as error:  # most error messages could reveal setting values
        why = error if isinstance(error, ImportError | AttributeError) else type(error).__name__
        raise InvalidRequest(
            f"{name!r} cannot be imported ({why}); give MODULE:CLASS, where the project itself can import it"
        ) from error
    finally:
        sys.path.remove("")

    if not hasattr(model, "model_json_schema"):
        raise InvalidRequest(f"{name!r} is not a pydantic 2 model; give one such as config:Settings")
    return model


def schema_of(model: Any) -> dict[str, Any]:
    """Return a schema that validates each key separately. Unknown keys pass, because they break no application."""
    try:
        root = model.model_json_schema()
    except (TypeError, RuntimeError) as error:
        raise InvalidRequest(f"a model field has no JSON Schema; mark it SkipJsonSchema: {error}") from error

    folds = not model.model_config.get("case_sensitive")
    definitions = {
        (name + _PART if is_part else name): _convert(each, is_part=is_part, folds=folds)
        for name, each in root.pop("$defs", {}).items()
        for is_part in (False, True)
    }
    root.pop("additionalProperties", None)
    return {FOLDER: {**_convert(root, is_part=True, folds=folds), "$defs": definitions}}


def unchecked(model: Any) -> list[str]:
    """List the model's constraints that its JSON Schema cannot enforce."""
    return [
        "deletes, missing keys, and rules across keys",
        *sorted(set(_unchecked_constraints(model.__pydantic_core_schema__, ""))),
    ]


def _convert(schema: Any, *, is_part: bool, folds: bool) -> Any:
    """Adapt a JSON Schema for validating one key at a time.

    With `is_part`, an object may be incomplete, because other keys hold its other fields. Objects in lists must be
    complete. `folds` makes field names case-insensitive.
    """
    if isinstance(schema, list):
        return [_convert(each, is_part=is_part, folds=folds) for each in schema]
    if not isinstance(schema, dict):
        return schema

    found = {word: value for word, value in schema.items() if word not in _STRIPPED_KEYWORDS}
    if _NOT_LINEAR.search(found.get("pattern", "")):
        del found["pattern"]

    for word in found.keys() & {"items", "prefixItems", "propertyNames", "contentSchema"}:
        found[word] = _convert(found[word], is_part=False, folds=folds)
    for word in found.keys() & {"anyOf", "oneOf", "allOf", "additionalProperties"}:
        found[word] = _convert(found[word], is_part=is_part, folds=folds)

    for word in found.keys() & {"properties", "patternProperties"}:
        found[word] = {name: _convert(each, is_part=is_part, folds=folds) for name, each in found[word].items()}
    if is_part:
        found.pop("required", None)
        found.pop("minProperties", None)
        if "$ref" in found:
            found["$ref"] += _PART
        if "oneOf" in found:  # an incomplete object may fit several alternatives
            found["anyOf"] = found.pop("oneOf")
        if folds and "properties" in found:
            found["patternProperties"] = {_in_any_case(name): each for name, each in found.pop("properties").items()}

    return found


def _in_any_case(name: str) -> str:
    letters = (f"[{each.lower()}{each.upper()}]" if each.isalpha() else re.escape(each) for each in name)
    return f"^{''.join(letters)}$"


def _needs_python(node: dict[str, Any]) -> bool:
    """Return whether pydantic validates this value in ways that its JSON Schema does not express."""
    kind = str(node.get("type"))
    if kind in ("date", "time", "datetime", "timedelta"):
        return bool(node.keys() & {"gt", "ge", "lt", "le", "now_op", "tz_constraint"})
    if kind == "dict":
        return node.get("keys_schema", {}).get("type", "any") not in ("any", "str")
    if kind == "str":
        return bool(node.get("strip_whitespace") or _NOT_LINEAR.search(str(node.get("pattern"))))
    if kind in ("int", "uuid"):  # to a schema, 5.0 is an integer
        return bool(node.get("strict") or node.get("version"))
    return kind.startswith("function-") or kind in ("decimal", "json")


def _unchecked_constraints(node: Any, path: str) -> Iterator[str]:
    """Walk pydantic's core schema, and describe each constraint that JSON Schema cannot express."""
    if isinstance(node, list | tuple):
        for each in node:
            yield from _unchecked_constraints(each, path)
    elif isinstance(node, dict):
        alias = node.get("validation_alias", "")
        where = path or "the model"
        if _needs_python(node):
            yield f"Python validators in {where}"
        if not isinstance(alias, str) or "/" in alias:
            yield f"additional aliases and paths of {where}"
        if node.get("validate_by_name") or node.get("populate_by_name"):
            yield f"keys that use a field's name instead of its alias in {where}"

        for word, inner in node.items():
            if word == "fields" and isinstance(inner, dict):
                for name, field in inner.items():
                    yield from _unchecked_constraints(field, f"{path}/{name}".lstrip("/"))
            elif word not in ("default", "metadata", "serialization"):
                yield from _unchecked_constraints(inner, path)
