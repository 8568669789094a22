"""A node in one process: for the client's `file:` and `memory:`, and for `raftkv up --single-process`."""
