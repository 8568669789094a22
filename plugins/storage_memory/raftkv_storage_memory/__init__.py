"""An in-memory storage engine for RaftKV. `plugin` registers it, and `memory_storage` implements it."""
