"""Registers the storage engine `memory`."""

from __future__ import annotations

from raftkv_core import Register, StoragePlugin, hookimpl


@hookimpl
def raftkv_register_storage(register: Register) -> None:
    register(
        StoragePlugin(
            name="memory",
            load="raftkv_storage_memory.memory_storage:MemoryStorage",
            capabilities=lambda _settings: frozenset(),
            summary="a map in memory; made durable by the log and snapshot files",
        )
    )
