"""Keeps the released import path of `lmdb_storage`."""

from raftkv_storage_lmdb.lmdb_storage import LmdbReader, LmdbStorage

__all__ = ["LmdbReader", "LmdbStorage"]
