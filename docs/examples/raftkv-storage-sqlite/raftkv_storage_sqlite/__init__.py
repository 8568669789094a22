"""SQLite storage for RaftKV: `plugin` says what there is, `sqlite_storage` does the work."""
