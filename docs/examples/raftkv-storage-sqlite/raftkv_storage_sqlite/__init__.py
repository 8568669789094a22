"""SQLite storage for RaftKV: `plugin` registers the engine, `sqlite_storage` implements it."""
