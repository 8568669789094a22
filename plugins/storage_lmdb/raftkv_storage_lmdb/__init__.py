"""LMDB storage for RaftKV. The core first imports `plugin`; `lmdb_storage` is the storage itself."""
