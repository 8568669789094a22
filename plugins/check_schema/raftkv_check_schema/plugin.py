"""Registers the write-validation plugin `schema` and its command."""

from __future__ import annotations

from typing import Final

from raftkv_core.hookspecs import CommandPlugin, Register, WriteCheckPlugin, hookimpl

__all__ = ["SCHEMA", "SCHEMAS", "raftkv_register_commands", "raftkv_register_write_check"]

SCHEMAS: Final = "raftkv/schemas/"
"""Where schemas are stored: the schema for prefix P is the value of the key `SCHEMAS + P`."""

SCHEMA: Final = WriteCheckPlugin(
    "schema",
    "raftkv_check_schema.check:SchemaCheck",
    summary="refuses values that break the JSON Schema of their prefix",
    requires={"jsonschema_rs": "jsonschema-rs>=0.58.6"},
    rules_prefix=SCHEMAS.encode(),
)


@hookimpl
def raftkv_register_write_check(register: Register) -> None:
    register(SCHEMA)


@hookimpl
def raftkv_register_commands(register: Register) -> None:
    register(
        CommandPlugin(
            "schema",
            "raftkv_check_schema.command:app",
            "Hold the values of a prefix to a JSON Schema.",
            group="Cluster",
        )
    )
