"""LMDB storage for RaftKV. The core first imports `plugin`; `lmdb_storage` is the storage itself."""

import raftkv_core  # noqa: F401 - installs the import hook for this package's old module paths
