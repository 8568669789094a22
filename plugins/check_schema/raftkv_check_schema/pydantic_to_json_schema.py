"""Converts a pydantic model to a JSON Schema for settings stored as one key per field. Does not import pydantic."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from functools import partial
from pkgutil import resolve_name
from typing import Any, Final

from raftkv_check_schema.validation import FOLDER
from raftkv_client import InvalidRequest

__all__ = ["import_model", "schema_of", "unchecked"]

_PARTIAL_SUFFIX: Final = ".part"
_STRIPPED_KEYWORDS: Final = ("default", "examples", "description", "title", "discriminator")
"""Schema keywords to strip: they validate nothing, and some may contain secrets."""
_LOOKAROUND_OR_BACKREFERENCE: Final = re.compile(r"\(\?<?[=!]|\\[1-9]")


def import_model(name: str) -> Any:
    """Import `module:Class`, also from the current directory. Raises InvalidRequest."""
    sys.path.insert(0, "")
    try:
        model = resolve_name(name)
    except Exception as error:
        # Most error messages could reveal the values of settings.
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

    ignore_case = not model.model_config.get("case_sensitive")
    definitions = {
        (name + _PARTIAL_SUFFIX if is_partial else name): _convert(
            each, is_partial=is_partial, ignore_case=ignore_case
        )
        for name, each in root.pop("$defs", {}).items()
        for is_partial in (False, True)
    }
    root.pop("additionalProperties", None)
    return {FOLDER: {**_convert(root, is_partial=True, ignore_case=ignore_case), "$defs": definitions}}


def unchecked(model: Any) -> list[str]:
    """List the model's constraints that its JSON Schema cannot enforce."""
    return [
        "deletes, missing keys, and rules across keys",
        *sorted(set(_unchecked_constraints(model.__pydantic_core_schema__, ""))),
    ]


def _convert(schema: Any, *, is_partial: bool, ignore_case: bool) -> Any:
    """Recursively adapt a pydantic model's JSON Schema for settings that are stored as one key per field.

    With `is_partial`, an object may be incomplete, because other keys hold its other fields.
    """
    if isinstance(schema, list):
        return [_convert(item, is_partial=is_partial, ignore_case=ignore_case) for item in schema]
    if not isinstance(schema, dict):
        return schema

    result = {keyword: value for keyword, value in schema.items() if keyword not in _STRIPPED_KEYWORDS}
    if _LOOKAROUND_OR_BACKREFERENCE.search(result.get("pattern", "")):
        # The validator's linear-time regex engine would reject the whole schema.
        del result["pattern"]

    # These subschemas describe values that are always stored whole, such as the items of a list.
    for keyword in result.keys() & {"items", "prefixItems", "propertyNames", "contentSchema"}:
        result[keyword] = _convert(result[keyword], is_partial=False, ignore_case=ignore_case)
    convert = partial(_convert, is_partial=is_partial, ignore_case=ignore_case)
    for keyword in result.keys() & {"anyOf", "oneOf", "allOf", "additionalProperties"}:
        result[keyword] = convert(result[keyword])
    for keyword in result.keys() & {"properties", "patternProperties"}:
        result[keyword] = {name: convert(subschema) for name, subschema in result[keyword].items()}

    if is_partial:
        _allow_incomplete_object(result, ignore_case=ignore_case)
    return result


def _allow_incomplete_object(schema: dict[str, Any], *, ignore_case: bool) -> None:
    """Relax one level of a JSON Schema in place, so that it accepts an object with only some of its fields."""
    schema.pop("required", None)
    schema.pop("minProperties", None)
    if "$ref" in schema:
        # Each definition has a relaxed copy, whose name has this suffix.
        schema["$ref"] += _PARTIAL_SUFFIX
    if "oneOf" in schema:
        # An incomplete object may fit several alternatives.
        schema["anyOf"] = schema.pop("oneOf")
    if ignore_case and "properties" in schema:
        properties = schema.pop("properties")
        schema["patternProperties"] = {
            _case_insensitive_pattern(name): subschema for name, subschema in properties.items()
        }


def _case_insensitive_pattern(name: str) -> str:
    letters = (f"[{each.lower()}{each.upper()}]" if each.isalpha() else re.escape(each) for each in name)
    return f"^{''.join(letters)}$"


def _needs_python(node: dict[str, Any]) -> bool:
    """Return whether a node of pydantic's core schema validates in ways that its JSON Schema does not express."""
    kind = str(node.get("type"))
    if kind in ("date", "time", "datetime", "timedelta"):
        # JSON Schema sees these as strings, and cannot compare them.
        return bool(node.keys() & {"gt", "ge", "lt", "le", "now_op", "tz_constraint"})
    if kind == "dict":
        # The keys of a JSON object are always strings.
        key_type = node.get("keys_schema", {}).get("type", "any")
        return key_type not in ("any", "str")
    if kind == "str":
        has_unsupported_pattern = _LOOKAROUND_OR_BACKREFERENCE.search(str(node.get("pattern")))
        return bool(node.get("strip_whitespace") or has_unsupported_pattern)
    if kind in ("int", "uuid"):
        # JSON Schema accepts 5.0 as an integer, and a UUID of any version.
        return bool(node.get("strict") or node.get("version"))
    is_custom_validator = kind.startswith("function-")
    return is_custom_validator or kind in ("decimal", "json")


def _unchecked_constraints(node: Any, path: str) -> Iterator[str]:
    """Walk pydantic's core schema, and describe each constraint that JSON Schema cannot express.

    `path` names the field that `node` belongs to, such as `db/port`; it is "" for the model itself.
    """
    if isinstance(node, list | tuple):
        for item in node:
            yield from _unchecked_constraints(item, path)
        return
    if not isinstance(node, dict):
        return

    yield from _unchecked_in_node(node, path or "the model")
    keys_without_constraints = ("default", "metadata", "serialization")
    for key, child in node.items():
        if key == "fields" and isinstance(child, dict):
            for field_name, field in child.items():
                yield from _unchecked_constraints(field, f"{path}/{field_name}".lstrip("/"))
        elif key not in keys_without_constraints:
            yield from _unchecked_constraints(child, path)


def _unchecked_in_node(node: dict[str, Any], location: str) -> Iterator[str]:
    """Describe what JSON Schema cannot express in one node of pydantic's core schema, ignoring its children."""
    if _needs_python(node):
        yield f"Python validators in {location}"
    alias = node.get("validation_alias", "")
    is_plain_alias = isinstance(alias, str) and "/" not in alias
    if not is_plain_alias:
        yield f"additional aliases and paths of {location}"
    if node.get("validate_by_name") or node.get("populate_by_name"):
        yield f"keys that use a field's name instead of its alias in {location}"
