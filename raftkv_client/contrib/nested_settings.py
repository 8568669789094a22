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
from typing import Annotated, Any, Final, Literal, Union, get_args, get_origin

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
        self._fold = str if config.get("case_sensitive") else str.lower
        self._texts: dict[str, str] = {}
        for path, text in sorted(texts.items(), key=lambda item: self._fold(item[0])):
            if text.strip() != '""' or not config.get("env_ignore_empty"):
                self._texts[path] = text

    def unused(self, fields: Mapping[str, Any]) -> Iterator[str]:
        """Yield the keys that match no settings field. `fields` maps paths to types. Values need not be JSON."""
        for key in self._texts:
            if not any(self._takes(_below(path, key), fields[path]) for path in fields if self._is_in(path, key)):
                yield key

    def _is_in(self, path: str, key: str) -> bool:
        return f"{self._fold(key)}/".startswith(f"{path}/")

    def _takes(self, names: list[str], annotation: Any) -> bool:
        """Return whether a value of this type may have a member at the path `names`."""
        if not names:
            return True
        kinds = list(_alternatives(annotation))
        name, inner = self._find_member(names[0], kinds)
        return any(_may_have(kind, name) for kind in kinds) and self._takes(names[1:], inner)

    def paths(self) -> Iterator[str]:
        """Yield the path of each key and each folder; in lower case, unless the settings are case-sensitive."""
        for path in self._texts:
            yield from accumulate(self._fold(path).split("/"), "{}/{}".format)

    def read(self, path: str, annotation: Any) -> Any:
        """Return the value at `path`, one of `paths`, including the keys below it, for a field of type `annotation`.

        Raises SettingsError if a key that the field uses does not hold JSON.
        """
        found: Any = {}
        for key, text in self._texts.items():
            if not self._is_in(path, key):
                continue
            try:
                found = self._insert(found, _below(path, key), text, annotation)
            except json.JSONDecodeError as error:
                if self._takes(_below(path, key), annotation):
                    raise SettingsError(f"{self._prefix}{key} is not JSON ({error}); text needs quotes") from None
        return found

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
        """Parse a stored JSON value for a field that accepts the types `kinds`.

        A string may be decoded further, to a container or an enum member. A field that takes only text gets other
        values as they are stored.
        """
        value = json.loads(text)
        if isinstance(value, str):
            if all(map(_is_container, kinds)) and self._config.get("enable_decoding", True):
                with suppress(ValueError):  # JSON inside text, as a `.env` file has it
                    inner = json.loads(value)
                    if isinstance(inner, list | dict):
                        return inner
            enums = [kind for kind in kinds if isinstance(kind, EnumMeta) and value in kind.__members__]
            return enums[0][value] if enums and self._config.get("env_parse_enums") else value

        takes_only_text = all(map(_is_text, kinds)) or (_Undecoded in kinds and not isinstance(value, list | dict))
        return text if takes_only_text and value is not None else value

    def _find_member(self, name: str, kinds: list[Any]) -> tuple[str, Any]:
        """Resolve a path segment to a model field or a dict key. Returns its canonical name and its value type."""
        fields = {field: inner for kind in kinds for field, inner in _fields(kind)}
        for field in (name, *fields):
            if field in fields and self._fold(field) == self._fold(name):
                return field, fields[field]
        for kind in kinds:
            origin = get_origin(kind)
            if isinstance(origin, type) and issubclass(origin, Mapping) and get_args(kind)[1:]:
                return name, get_args(kind)[1]
        return name, Any


def input_type(field: FieldInfo) -> Any:
    """Return the type for which to decode a settings field's stored value; usually its annotation.

    A field that parses its own input gets `str` (for `Json`) or the marker `_Undecoded` (for `NoDecode`).
    """
    markers = [*field.metadata, *map(type, field.metadata)]
    if Json in markers or field.annotation is Json:
        return str
    if NoDecode in markers and not all(map(_is_text, _alternatives(field.annotation))):
        return _Undecoded
    return field.annotation


def _is_text(kind: Any) -> bool:
    if isinstance(kind, EnumMeta):
        return all(isinstance(value, str) for value in kind._value2member_map_)
    if get_origin(kind) is Literal:
        return all(isinstance(value, str) for value in get_args(kind))
    return (get_origin(kind) or kind) in _TEXTS


def _is_container(kind: Any) -> bool:
    kind = get_origin(kind) or kind
    if not isinstance(kind, type) or issubclass(kind, str | bytes):
        return False
    return issubclass(kind, Collection | BaseModel) or is_dataclass(kind)


def _below(path: str, key: str) -> list[str]:
    return key.split("/")[path.count("/") + 1 :]


def _may_have(kind: Any, name: str) -> bool:
    """Return whether a value of this type may have a member called `name`."""
    if kind in (*_TEXTS, int, float, bool):
        return False
    fields = dict(_fields(kind))
    is_open = getattr(kind, "model_config", {}).get("extra") == "allow" or [*fields] in ([], ["root"])
    return is_open or name in fields


def _alternatives(annotation: Any) -> Iterator[Any]:
    """Yield the types that an annotation allows, unwrapping `Annotated` and unions and leaving out None."""
    origin = get_origin(annotation)
    arguments = get_args(annotation)
    if origin is Annotated:
        yield from _alternatives(arguments[0])
    elif origin in (Union, UnionType):
        for argument in arguments:
            yield from _alternatives(argument)
    elif annotation is not NoneType:
        yield annotation


def _fields(kind: Any) -> Iterator[tuple[str, Any]]:
    """Yield the aliases and names of the fields of a model, dataclass or typed dictionary, with their types."""
    fields = getattr(kind, "model_fields", None) or getattr(kind, "__pydantic_fields__", {})
    for name, field in fields.items():
        alias = field.validation_alias or name
        for choice in (*(alias.choices if isinstance(alias, AliasChoices) else [alias]), name):
            yield (str(choice.path[0]), Any) if isinstance(choice, AliasPath) else (choice, input_type(field))
    if not fields:
        for base in reversed(getattr(kind, "__mro__", ())):
            yield from getattr(base, "__annotations__", {}).items()
