"""The released import path of `lmdb_storage`, which the example in `raftkv_core.hookspecs` used to name."""

from raftkv_storage_lmdb.lmdb_storage import LmdbReader, LmdbStorage

__all__ = ["LmdbReader", "LmdbStorage"]
