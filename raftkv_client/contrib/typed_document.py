"""Puts the keys of `raftkv import --typed` together again, for `SettingsSource`.

pydantic-settings would treat them as environment variables: guess the type of each text, and put all names into lower
case. Here values keep their types, and only the names of fields match in any case.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from decimal import Decimal
from enum import EnumMeta
from itertools import accumulate
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Union, get_args, get_origin

from pydantic import AliasChoices, AliasPath, SecretBytes, SecretStr
from pydantic_settings import SettingsConfigDict, SettingsError

__all__ = ["TypedDocument"]

_TEXTS: Final = (str, bytes, SecretStr, SecretBytes, Path, Decimal)
"""Types that would refuse a number, or round it. They get it as it is written."""


class TypedDocument:
    """JSON texts by their paths, such as `database/port`. Raises SettingsError if one is not JSON."""

    def __init__(self, prefix: str, texts: Mapping[str, str], config: SettingsConfigDict) -> None:
        self._config = config
        self._fold = str if config.get("case_sensitive") else str.lower
        self._texts: dict[str, str] = {}
        for path, text in sorted(texts.items(), key=lambda item: self._fold(item[0])):
            try:
                if json.loads(text) != "" or not config.get("env_ignore_empty"):
                    self._texts[path] = text
            except ValueError as error:
                raise SettingsError(f"{prefix}{path} is not JSON ({error}); text needs quotes") from None

    def paths(self) -> Iterator[str]:
        """Yield the path of each key and each folder; in lower case, unless the settings are case-sensitive."""
        for path in self._texts:
            yield from accumulate(self._fold(path).split("/"), "{}/{}".format)

    def read(self, path: str, annotation: Any) -> Any:
        """Return the value at one of the `paths`, with the keys below it, for a field of that type."""
        found = None
        for key, text in self._texts.items():
            if f"{self._fold(key)}/".startswith(f"{path}/"):
                found = self._insert(found, key.split("/")[path.count("/") + 1 :], text, annotation)
        return found

    def _insert(self, into: Any, names: list[str], text: str, annotation: Any) -> Any:
        kinds = list(_alternatives(annotation))
        if not names:
            return self._parse(text, kinds)
        table = into if isinstance(into, dict) else {}
        name, inner = self._find_member(names[0], kinds)
        table[name] = self._insert(table.get(name), names[1:], text, inner)
        return table

    def _parse(self, text: str, kinds: list[Any]) -> Any:
        value = json.loads(text)
        if isinstance(value, str):
            enums = [kind for kind in kinds if isinstance(kind, EnumMeta) and value in kind.__members__]
            return enums[0][value] if enums and self._config.get("env_parse_enums") else value
        takes_only_text = all(kind in _TEXTS for kind in kinds)
        return text if takes_only_text and value is not None else value

    def _find_member(self, name: str, kinds: list[Any]) -> tuple[str, Any]:
        """Return a field's name as its model spells it, or a dictionary's as it is, and the type of its value."""
        fields = {field: inner for kind in kinds for field, inner in _fields(kind)}
        for field in (name, *fields):
            if field in fields and self._fold(field) == self._fold(name):
                return field, fields[field]
        for kind in kinds:
            if isinstance(origin := get_origin(kind), type) and issubclass(origin, Mapping) and get_args(kind)[1:]:
                return name, get_args(kind)[1]
        return name, Any


def _alternatives(annotation: Any) -> Iterator[Any]:
    origin, arguments = get_origin(annotation), get_args(annotation)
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
            yield (str(choice.path[0]), Any) if isinstance(choice, AliasPath) else (choice, field.annotation)
    if not fields:
        for base in reversed(getattr(kind, "__mro__", ())):
            yield from getattr(base, "__annotations__", {}).items()
