"""Registers this plugin with the core: name, settings, capabilities. Does not import LMDB.

    [storage]
    use = "lmdb"

    [storage.lmdb]
    metasync = true
    size_max = 10_737_418_240

The core only imports `lmdb_storage` if the configuration has `use = "lmdb"`.
"""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, Struct

from raftkv_core.hookspecs import Register, StoragePlugin, hookimpl
from raftkv_core.interfaces.storage import StorageCapability

__all__ = ["LmdbSettings"]


class LmdbSettings(Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """The settings in `[storage.lmdb]`. Sizes are in bytes.

    With any settings, a crash cannot corrupt the store: LMDB runs with sync on, and never with a writable map.
    """

    map_size: Annotated[
        int,
        Meta(
            description="How much address space LMDB reserves for the data file. This uses neither disk nor "
            "memory, and is doubled when it fills up.",
            ge=1 << 20,
            le=1 << 46,
        ),
    ] = 1 << 40
    size_max: Annotated[
        int,
        Meta(
            description="The maximum size of the data file. With 0, only the file system limits it.", ge=0, le=1 << 46
        ),
    ] = 0
    reserve_bytes: Annotated[
        int,
        Meta(
            description="How much space is reserved, both on the disk and below size_max, so that acknowledged "
            "writes can still be stored when the store is full.",
            ge=0,
            le=1 << 40,
        ),
    ] = 16 << 20
    metasync: Annotated[
        bool,
        Meta(
            description="Whether each commit also syncs the page that points to it, which costs one more disk "
            "write. Without that, a power loss can undo the newest commit, and the node replays it "
            "from the log."
        ),
    ] = False
    max_readers: Annotated[
        int,
        Meta(
            description="The maximum number of concurrent read transactions in all processes. A change takes "
            "effect once all processes have stopped.",
            ge=8,
            le=65_535,
        ),
    ] = 512
    engine: Annotated[
        Literal["0.9", "1.0"],
        Meta(
            description="The LMDB version whose file format a new store uses. You cannot change it for an "
            "existing store."
        ),
    ] = "0.9"

    def __post_init__(self) -> None:
        if 0 < self.size_max < (1 << 20) + 2 * self.reserve_bytes:
            raise ValueError("size_max must be 0, or at least 1 MiB plus twice reserve_bytes")


def _capabilities(settings: LmdbSettings) -> frozenset[StorageCapability]:
    """Return LMDB's capabilities, which do not depend on the settings.

    `metasync` only changes when a commit becomes durable, not what `sync` guarantees.
    """
    del settings
    return frozenset({"durable", "shared_readers"})


@hookimpl
def raftkv_register_storage(register: Register) -> None:
    register(
        StoragePlugin(
            name="lmdb",
            load="raftkv_storage_lmdb.lmdb_storage:LmdbStorage",
            capabilities=_capabilities,
            settings=LmdbSettings,
            summary="a memory-mapped B+tree on disk that other processes read directly",
        )
    )
