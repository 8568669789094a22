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
            description="address space for the data file, not disk or memory; doubled when it fills up",
            ge=1 << 20,
            le=1 << 46,
        ),
    ] = 1 << 40
    size_max: Annotated[
        int, Meta(description="maximum size of the data file; 0: only the file system limits it", ge=0, le=1 << 46)
    ] = 0
    reserve_bytes: Annotated[
        int,
        Meta(
            description="disk space (and capacity below size_max) reserved to finish acknowledged writes when full",
            ge=0,
            le=1 << 40,
        ),
    ] = 16 << 20
    metasync: Annotated[
        bool,
        Meta(
            description="also sync the page that points to the newest commit; costs one more disk write per commit, "
            "and then a power loss does not even lose the newest commit (which the log would replay)"
        ),
    ] = False
    max_readers: Annotated[
        int,
        Meta(
            description="concurrent read transactions in all processes; a change applies once all have stopped",
            ge=8,
            le=65_535,
        ),
    ] = 512
    engine: Annotated[
        Literal["0.9", "1.0"],
        Meta(description="LMDB version whose file format a new store gets; cannot be changed later"),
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
