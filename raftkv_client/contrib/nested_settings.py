"""Rebuilds nested values from the keys that `raftkv import --typed` stored, for `SettingsSource`.

pydantic-settings would treat them as environment variables: guess the type of each text, and put all names into lower
case. Here values keep their types, and only the names of fields match in any case.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import is_dataclass
from decimal import Decimal
from enum import EnumMeta
from itertools import accumulate
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Literal, NewType, TypeVar, Union, get_args, get_origin

from pydantic import AliasChoices, AliasPath, BaseModel, Json, SecretBytes, SecretStr
from pydantic.fields import FieldInfo
from pydantic_settings import NoDecode, SettingsConfigDict, SettingsError

__all__ = ["TypedDocument", "input_type"]

_TEXTS: Final = (str, bytes, SecretStr, SecretBytes, Path, Decimal, re.Pattern)
"""Field types that would reject or round a JSON number. Such fields receive the number's original text."""


class _Undecoded:
    """Stands in for the type of a field that is annotated with `NoDecode`.

    Such a field receives JSON arrays and objects in parsed form, but numbers and booleans as text.
    """


class TypedDocument:
    """The JSON values below a prefix by their paths, such as `database/port`, readable as nested settings."""

    def __init__(self, prefix: str, texts: Mapping[str, str], config: SettingsConfigDict) -> None:
        self._prefix = prefix
        self._config = config
        self._fold_case = str if config.get("case_sensitive") else str.lower
        self._texts: dict[str, str] = {}
        for path, text in sorted(texts.items(), key=lambda item: self._fold_case(item[0])):
            if text.strip() != '""' or not config.get("env_ignore_empty"):
                self._texts[path] = text

    def unused(self, fields: Mapping[str, Any]) -> Iterator[str]:
        """Yield the keys that match no settings field. `fields` maps paths to types. Values need not be JSON."""
        for key in self._texts:
            if not any(
                self._accepts_path(_segments_below(path, key), fields[path])
                for path in fields
                if self._is_at_or_below(path, key)
            ):
                yield key

    def _is_at_or_below(self, path: str, key: str) -> bool:
        return f"{self._fold_case(key)}/".startswith(f"{path}/")

    def _accepts_path(self, names: list[str], annotation: Any) -> bool:
        """Return whether a value of this type may have a member at the path `names`."""
        if not names:
            return True
        kinds = list(_alternatives(annotation))
        name, inner = self._find_member(names[0], kinds)
        return any(_may_have(kind, name) for kind in kinds) and self._accepts_path(names[1:], inner)

    def paths(self) -> Iterator[str]:
        """Yield the path of each key and each folder; in lower case, unless the settings are case-sensitive."""
        for path in self._texts:
            yield from accumulate(self._fold_case(path).split("/"), "{}/{}".format)

    def read(self, path: str, annotation: Any) -> Any:
        """Assemble the value for a settings field of type `annotation` from the keys at and below `path`.

        Each key holds JSON, and its further path segments become nested dicts. Raises SettingsError for invalid JSON.
        """
        value: Any = {}
        for key, text in self._texts.items():
            if not self._is_at_or_below(path, key):
                continue
            segments = _segments_below(path, key)
            try:
                value = self._insert(value, segments, text, annotation)
            except json.JSONDecodeError as error:
                # A key for which the field's type has no member may hold anything.
                if self._accepts_path(segments, annotation):
                    raise SettingsError(f"{self._prefix}{key} is not JSON ({error}); text needs quotes") from None
        return value

    def _insert(self, into: Any, names: list[str], text: str, annotation: Any) -> Any:
        """Return `into` with the parsed `text` set at the path `names`, creating nested dicts as needed."""
        kinds = list(_alternatives(annotation))
        if not names:
            return self._parse(text, kinds)
        table = into if isinstance(into, dict) else {}
        name, inner = self._find_member(names[0], kinds)
        table[name] = self._insert(table.get(name), names[1:], text, inner)
        return table

    def _parse(self, text: str, kinds: list[Any]) -> Any:
        """Parse the stored JSON `text` for a settings field that accepts the types `kinds`."""
        value = json.loads(text)
        if isinstance(value, str):
            return self._decode_string(value, kinds)
        if isinstance(value, dict):
            self._restore_digits(value, json.loads(text, parse_int=str, parse_float=str), kinds)

        # A text field would reject or round a parsed number, so it gets the stored text. So does a `NoDecode` field.
        wants_text = all(map(_is_text_type, kinds)) or (_Undecoded in kinds and not isinstance(value, list | dict))
        return text if wants_text and value is not None else value

    def _restore_digits(self, table: dict[str, Any], as_text: dict[str, Any], kinds: list[Any]) -> None:
        """Give the text fields in a JSON object the stored digits of their numbers, as if each had its own key.

        `as_text` is the same object as `table`, with its numbers as text.
        """
        for name, value in table.items():
            _field, annotation = self._find_member(name, kinds)
            member_kinds = list(_alternatives(annotation))
            if isinstance(value, dict):
                self._restore_digits(value, as_text[name], member_kinds)
            elif isinstance(value, int | float) and all(map(_is_text_type, member_kinds)):
                table[name] = json.dumps(value) if isinstance(value, bool) else as_text[name]

    def _decode_string(self, value: str, kinds: list[Any]) -> Any:
        """Convert a string to a container or enum member, if the field's types `kinds` and the settings allow it."""
        if all(map(_is_container_type, kinds)) and self._config.get("enable_decoding", True):
            # A value imported from a `.env` file has its list or dict as JSON inside the string.
            with suppress(ValueError):
                container = json.loads(value)
                if isinstance(container, list | dict):
                    return container

        matching_enums = [kind for kind in kinds if isinstance(kind, EnumMeta) and value in kind.__members__]
        if matching_enums and self._config.get("env_parse_enums"):
            return matching_enums[0][value]
        return value

    def _find_member(self, name: str, kinds: list[Any]) -> tuple[str, Any]:
        """Resolve the path segment `name` within a value that has one of the types `kinds`.

        Returns a model field's own spelling and type, or else `name` and a mapping's value type, or else `Any`.
        """
        field_types = {field: field_type for kind in kinds for field, field_type in _fields(kind)}
        if name in field_types:
            return name, field_types[name]
        for field, field_type in field_types.items():
            if self._fold_case(field) == self._fold_case(name):
                return field, field_type

        for kind in kinds:
            origin = get_origin(kind)
            is_mapping = isinstance(origin, type) and issubclass(origin, Mapping)
            if is_mapping and len(get_args(kind)) > 1:
                value_type = get_args(kind)[1]
                return name, value_type
        return name, Any


def input_type(field: FieldInfo) -> Any:
    """Return the type for which to decode a settings field's stored value; usually its annotation.

    A field that parses its own input gets `str` (for `Json`) or the marker `_Undecoded` (for `NoDecode`).
    """
    annotation = _resolve_alias(field.annotation)
    metadata = [*field.metadata, *getattr(annotation, "__metadata__", ())]
    markers = [*metadata, *map(type, metadata)]
    if Json in markers or annotation is Json:
        return str
    if NoDecode in markers and not all(map(_is_text_type, _alternatives(field.annotation))):
        return _Undecoded
    return field.annotation


def _is_text_type(kind: Any) -> bool:
    if isinstance(kind, EnumMeta):
        return all(isinstance(value, str) for value in kind._value2member_map_)
    if get_origin(kind) is Literal:
        return all(isinstance(value, str) for value in get_args(kind))
    return (get_origin(kind) or kind) in _TEXTS


def _is_container_type(kind: Any) -> bool:
    kind = get_origin(kind) or kind
    if not isinstance(kind, type) or issubclass(kind, str | bytes):
        return False
    return issubclass(kind, Collection | BaseModel) or is_dataclass(kind)


def _segments_below(path: str, key: str) -> list[str]:
    return key.split("/")[path.count("/") + 1 :]


def _may_have(kind: Any, name: str) -> bool:
    """Return whether a value of this type may have a member called `name`."""
    if kind in (*_TEXTS, int, float, bool):
        return False
    fields = dict(_fields(kind))
    is_open = getattr(kind, "model_config", {}).get("extra") == "allow" or [*fields] in ([], ["root"])
    return is_open or name in fields


def _alternatives(annotation: Any) -> Iterator[Any]:
    """Yield the types that an annotation allows, unwrapping aliases, `Annotated` and unions, and leaving out None."""
    annotation = _resolve_alias(annotation)
    origin = get_origin(annotation)
    arguments = get_args(annotation)
    if origin is Annotated:
        yield from _alternatives(arguments[0])
    elif origin in (Union, UnionType):
        for argument in arguments:
            yield from _alternatives(argument)
    elif annotation is not NoneType:
        yield annotation


def _resolve_alias(annotation: Any) -> Any:
    """Return the type that a `NewType` or a `type` alias stands for. Any other annotation is returned as it is."""
    if isinstance(annotation, NewType):
        return _resolve_alias(annotation.__supertype__)

    alias = get_origin(annotation) or annotation
    # `typing` has this class only since Python 3.12, and `typing_extensions` may have another of the same name.
    if type(alias).__name__ != "TypeAliasType":
        return annotation

    value = alias.__value__
    arguments = dict(zip(alias.__type_params__, get_args(annotation), strict=False))
    parameters: tuple[Any, ...] = getattr(value, "__parameters__", ())
    if isinstance(value, TypeVar):
        value = arguments.get(value, Any)
    elif arguments and parameters:
        value = value[tuple(arguments.get(each, each) for each in parameters)]
    return _resolve_alias(value)


def _fields(kind: Any) -> Iterator[tuple[str, Any]]:
    """Yield each name under which a model, dataclass or typed dictionary accepts a field, with the field's type."""
    pydantic_fields = getattr(kind, "model_fields", None) or getattr(kind, "__pydantic_fields__", {})
    if pydantic_fields:
        for name, field in pydantic_fields.items():
            yield from _input_names(name, field)
        return

    # Base classes come first, so that a subclass's annotation overrides theirs in the caller's dict.
    for base in reversed(getattr(kind, "__mro__", ())):
        yield from getattr(base, "__annotations__", {}).items()


def _input_names(name: str, field: FieldInfo) -> Iterator[tuple[str, Any]]:
    """Yield the validation aliases and the name of a pydantic field, each with the type of the value under it."""
    alias = field.validation_alias or name
    aliases = alias.choices if isinstance(alias, AliasChoices) else [alias]
    for choice in (*aliases, name):
        if isinstance(choice, AliasPath):
            # The path's first segment holds a container around the field, whose type is unknown.
            yield str(choice.path[0]), Any
        else:
            yield choice, input_type(field)
