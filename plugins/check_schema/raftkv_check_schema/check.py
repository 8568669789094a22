"""Validates puts: a value must match the schema of every prefix of its key, and a new schema must compile."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from raftkv_check_schema.plugin import SCHEMAS
from raftkv_check_schema.subprocess_client import Validator
from raftkv_core import Store, WriteCheck

__all__ = ["SchemaCheck"]

_SCHEMAS: Final = SCHEMAS.encode()


class SchemaCheck(WriteCheck):
    prefixes: tuple[bytes, ...] = ()
    rules_prefix = _SCHEMAS
    shows_rules = True

    def __init__(self, store: Store, settings: Any) -> None:
        super().__init__(store, settings)
        self._schemas: Mapping[bytes, bytes] = {}
        self._validator = Validator()

    def use_rules(self, rules: Mapping[bytes, bytes]) -> None:
        self._schemas = rules
        self.prefixes = tuple(rules)

    async def check(self, caller: str, key: bytes, value: bytes, /) -> str:
        """Return why a write is refused, or "". A value must fit the JSON Schema of every prefix of its key."""
        is_schema_definition = key.startswith(_SCHEMAS)
        if is_schema_definition:
            return await self._validator.find_error(schema=value, caller=caller)

        for prefix, schema in self._schemas.items():
            if not key.startswith(prefix):
                continue
            key_suffix = key[len(prefix) :]
            error = await self._validator.find_error(schema, value, key_suffix, caller)
            if error:
                return f"{error} (schema for {prefix.decode(errors='backslashreplace')!r})"
        return ""

    async def close(self) -> None:
        await self._validator.close()
