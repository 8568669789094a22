"""Registers the engine. Every `raftkv` command imports this module, so keep it small."""

from typing import Annotated

from msgspec import Meta, Struct

from raftkv_core import Register, StoragePlugin, hookimpl


class SqliteSettings(Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """One SQLite database, synced at each commit."""

    cache_bytes: Annotated[int, Meta(description="memory for pages, in each transaction", ge=1 << 16)] = 4 << 20


SQLITE = StoragePlugin(
    name="sqlite",
    load="raftkv_storage_sqlite.sqlite_storage:SqliteStorage",
    capabilities=lambda _settings: frozenset({"durable", "shared_readers"}),
    settings=SqliteSettings,
    summary="one SQLite database, which other processes read directly",
)


@hookimpl
def raftkv_register_storage(register: Register) -> None:
    register(SQLITE)
