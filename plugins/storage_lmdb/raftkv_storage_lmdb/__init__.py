"""LMDB storage for RaftKV. The core first imports `plugin`; `lmdb_storage` is the storage itself."""

import raftkv_core  # noqa: F401 - serves the old paths of this package
