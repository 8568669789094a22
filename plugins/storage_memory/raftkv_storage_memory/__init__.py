"""Storage in memory for RaftKV. The core first imports `plugin`; `memory_storage` is the storage itself."""
